/* Prints each IPv4 address of a name with its reverse name, as ADDRESS=NAME, through the resolver of the C library. */
#include <netdb.h>
#include <stdio.h>

int main(int count, char **arguments) {
    struct addrinfo hints = {.ai_family = AF_INET, .ai_socktype = SOCK_STREAM}, *found;
    if (count != 2 || getaddrinfo(arguments[1], NULL, &hints, &found) != 0) {
        return 1;
    }
    for (; found != NULL; found = found->ai_next) {
        char address[64], name[256];
        getnameinfo(found->ai_addr, found->ai_addrlen, address, sizeof address, NULL, 0, NI_NUMERICHOST);
        int failed = getnameinfo(found->ai_addr, found->ai_addrlen, name, sizeof name, NULL, 0, NI_NAMEREQD);
        printf("%s=%s\n", address, failed ? "" : name);
    }
    return 0;
}
