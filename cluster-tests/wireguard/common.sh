# Functions for the scripts in this folder. Host N has the address 192.0.2.N, on a bridge in a namespace of its own.
set -euo pipefail
weft=$(realpath "${1:?usage: $0 PATH-OF-WEFT}")
work=$(mktemp -d)
prefix=weft-wg-$$
mount -t tmpfs tmpfs "$work"

clean_up() {
    local code=$? name
    set +e
    [ "$code" = 0 ] || tail -n 15 "$work"/*.log "$work"/*/log
    for name in $(ip netns list | grep -o "^$prefix-[a-z0-9]*"); do
        ip netns pids "$name" | xargs -r kill -KILL
        ip netns del "$name"
    done 2>/dev/null
    umount --lazy "$work"
    rmdir "$work"
}
trap clean_up EXIT

fail() { echo "failed: $*" >&2; exit 1; }
inside() { nsenter --net="/run/netns/$prefix-$1" "${@:2}"; }
median() { sort -n | awk '{ all[NR] = $1 } END { print all[int((NR + 1) / 2)] }'; }

retry() {
    local deadline=$((SECONDS + 240))
    until "$@" >"$work/retry.log" 2>&1; do
        [ $SECONDS -lt $deadline ] || fail "$*"
        sleep 0.5
    done
}

ip netns add "$prefix-bridge"
inside bridge sh -ec 'ip link add br0 type bridge; ip address add 192.0.2.254/24 dev br0; ip link set br0 up'

# Creates a host that is a network namespace.
add_host() {
    ip netns add "$prefix-$1"
    inside bridge sh -ec "ip link add p$1 type veth peer name eth0 netns $prefix-$1; ip link set p$1 master br0 up"
    inside "$1" sh -ec "ip address add 192.0.2.$1/24 dev eth0; ip link set eth0 up; ip link set lo up"
}

# Runs a script on a host, in its folder: `on N SCRIPT`. A guest has a shell on TCP port 23.
on() {
    local script="mkdir -p $work/$1; cd $work/$1; export WEFT_SOCKET=\$PWD/weft.sock; $2" output
    if [ -e "/run/netns/$prefix-$1" ]; then
        inside "$1" sh -ec "$script"
    else
        output=$(printf '(set -e; %s\n) 2>&1 </dev/null; echo $?; exit\n' "$script" | inside bridge busybox nc "192.0.2.$1" 23)
        sed '$d' <<<"$output"
        [ "${output##*$'\n'}" = 0 ]
    fi
}

# Starts the daemon of a host: `up N FLAG ...`.
up() {
    on "$1" "$weft up --name n$1 --listen 192.0.2.$1 --data-dir data --docker off ${*:2} >>log 2>&1 & echo \$! >pid"
    retry on "$1" "$weft status --check"
}

# Gives host N an endpoint with the address 10.1.0.N in the namespace $prefix-weftN.
add_endpoint() {
    retry on "$1" "$weft network inspect app --wait"
    on "$1" "ip netns add $prefix-weft$1
        $weft endpoint create app e$1 --address 10.1.0.$1 --join --netns /run/netns/$prefix-weft$1" >"$work/endpoint.log"
}

# Builds the same by hand between hosts 1 and 2: `manual NAME NUMBER COMMAND`. The command creates a WireGuard
# interface.
manual() {
    local name=$1 number=$2 link=wg$$$2 own other
    for own in 1 2; do wg genkey | install -m 600 /dev/stdin "$work/key$own"; done
    for own in 1 2; do
        other=$((3 - own))
        on $own "link=$link$own; $3 >manual.log 2>&1; echo $(cat "$work/key$own") >key
            wg set \$link private-key key listen-port 5182$number peer $(wg pubkey <"$work/key$other") \
                allowed-ips fd00:$number::$other/128,10.1.0.$other/32 endpoint 192.0.2.$other:5182$number"
        on $own "link=$link$own
            ip address add fd00:$number::$own/64 dev \$link nodad; ip link set \$link mtu 1440 up
            ip link add vx$number mtu 1370 type vxlan id $number dstport 479$number local fd00:$number::$own remote fd00:$number::$other
            ip netns add $prefix-$name$own; ip netns add $prefix-${name}bridge$own
            ip link set vx$number netns $prefix-${name}bridge$own
            ip netns exec $prefix-${name}bridge$own sh -ec 'ip link add br0 up type bridge; ip link set vx$number master br0 up
                ip link add port mtu 1370 master br0 up type veth peer name eth0 mtu 1370 netns $prefix-$name$own'
            ip -n $prefix-$name$own address add 10.1.0.$own/24 dev eth0; ip -n $prefix-$name$own link set eth0 up"
    done
}

# Prints the throughput of one TCP connection from host 1 to host 2 for each system. The systems take turns.
compare() {
    local name
    for name; do
        on 2 "ip netns exec $prefix-${name}2 iperf3 --server --daemon"
        retry on 1 "ip netns exec $prefix-${name}1 iperf3 --client 10.1.0.2 --time 1"
    done
    for _ in $(seq "${ROUNDS:-5}"); do
        for name; do
            on 1 "ip netns exec $prefix-${name}1 iperf3 --client 10.1.0.2 --time 3 --format m" |
                awk '/receiver/ { print $7 }' >>"$work/$name.speed"
        done
    done
    for name; do echo "$name: median $(median <"$work/$name.speed") Mbit/s of $(sort -n "$work/$name.speed" | xargs)"; done
}
