# Starts a node on the host of this network namespace, runs containers with Podman, and removes everything again.
# usage: sh -e podman.sh ROOT DIRECTORY WEFT ADDRESS SEED TOKEN PEER…
root=$1 at=$2 weft=$3 address=$4 seed=$5 token=$6
shift 6

# The mounts are private: they end with this script, and are not visible to other processes.
mount --bind "$root" "$root"
for directory in etc/containers run tmp usr/local var/lib/containers; do
    mkdir -p "$root/$directory"
    mount -t tmpfs tmpfs "$root/$directory"
done
mkdir -p "$root/run/old" "$root/usr/local/bin" "$root/usr/local/libexec/netavark" "$root$at" "$at/web/bin"
mount --bind "$at" "$root$at"
mount -t proc proc "$root/proc"
mount -t sysfs sysfs "$root/sys"
mount --rbind /sys/fs/cgroup "$root/sys/fs/cgroup"
mount --rbind /dev "$root/dev"
cp "$weft" "$root/usr/local/bin/weft"
ln -s /usr/local/bin/weft "$root/usr/local/libexec/netavark/weft"
cp "$(command -v busybox)" "$at/web/bin/busybox"
cat >"$root/etc/containers/containers.conf" <<'CONFIG'
[containers]
default_ulimits = ["nofile=20000:20000", "nproc=32768:32768"]
[engine]
cgroup_manager = "cgroupfs"
events_logger = "file"
runtime = "runc"
CONFIG
cd "$root"
pivot_root . run/old
umount --lazy /run/old
export PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin HOME=/root PODMAN_IGNORE_CGROUPSV1_WARNING=1
export WEFT_SOCKET=/run/weft.sock WEFT_DATA_DIR=/run/weft WEFT_DOCKER=off

weft up --name podman --listen "$address:9338" --join "$seed" --token "$token" >"$at/weft.log" 2>&1 &
daemon=$!
trap 'podman rm --all --force --time 0 >/dev/null; kill $daemon; wait $daemon || true' EXIT
until weft status --check >/dev/null 2>&1; do
    kill -0 $daemon || { cat "$at/weft.log"; exit 1; }
    sleep 0.1
done

podman network create --driver weft app >/dev/null
podman run --detach --name web --network app:ip=10.0.0.99,mac=02:00:00:00:00:99 --network-alias www \
    --rootfs "$at/web" /bin/busybox sleep 600 >/dev/null
weft --json endpoint ls
podman inspect --format 'inspect {{(index .NetworkSettings.Networks "app").IPAddress}}' web
podman network create stack >/dev/null
podman run --detach --name local --network stack --rootfs "$at/web" /bin/busybox sleep 600 >/dev/null
host=$(podman exec web /bin/busybox hostname)
# A second network provides the default route, and a name server that knows its own containers only.
# shellcheck disable=SC2016
podman run --rm --cap-add NET_RAW --network stack --network app --env "HOST=$host" --rootfs "$at/web" /bin/busybox sh -c '
    resolve() { busybox nslookup -type=a "$2." | busybox sed -n "/^Name/,\$s/^Address: /$1 is /p"; }
    for name in web www there local; do resolve $name $name; done
    resolve host "$HOST"
    echo "$(busybox grep -c nameserver /etc/resolv.conf) name server"
    for address; do busybox ping -c 1 -W 5 "$address" >/dev/null && echo "reached $address"; done
    true' ping 10.0.0.99 "$@"
# Without a default route.
podman run --rm --cap-add NET_RAW --network app --rootfs "$at/web" /bin/busybox ping -c 1 -W 5 there
podman rm --force --time 0 local >/dev/null
podman rm --force --time 0 web >/dev/null
podman network rm app >/dev/null
weft endpoint ls
