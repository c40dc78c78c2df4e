# Starts containerd on the host of this network namespace, and runs a container that pings the addresses in the arguments.
# Then attaches a web server with the calls of nerdctl, and requests its page through a published port.
# usage: sh -e containerd.sh DIRECTORY WEFT ADDRESS…
at=$1 weft=$2
shift 2

# `ctr` has fixed directories. Everything that this script mounts ends with it.
mkdir -p /etc/cni /opt/cni /var/lib/cni "$at/cgroup"
for directory in /etc/cni /opt/cni /var/lib/cni; do mount -t tmpfs tmpfs "$directory"; done
mount --rbind /sys/fs/cgroup "$at/cgroup"
mount -t sysfs sysfs /sys
mount --rbind "$at/cgroup" /sys/fs/cgroup

cat >"$at/config.toml" <<CONFIG
version = 2
root = "$at/root"
state = "$at/state"
disabled_plugins = ["io.containerd.grpc.v1.cri"]
[grpc]
address = "$at/containerd.sock"
CONFIG
containerd --config "$at/config.toml" >"$at/containerd.log" 2>&1 &
containerd=$!
trap 'kill $containerd; wait $containerd || true' EXIT
until [ -S "$at/containerd.sock" ]; do
    kill -0 $containerd || { cat "$at/containerd.log"; exit 1; }
    sleep 0.05
done

mkdir -p "$at/web/bin"
cp "$(command -v busybox)" "$at/web/bin/busybox"
"$weft" cni install app >/dev/null
# shellcheck disable=SC2016
ctr --address "$at/containerd.sock" run --rm --cni --rootfs "$at/web" web /bin/busybox sh -ec '
    for address; do busybox ping -c 1 -W 5 "$address" >/dev/null && echo "reached $address"; done
    busybox nslookup -type=a there. 192.0.2.53 | busybox sed -n "/^Name/,\$s/^Address: /there is /p"
    busybox ip -o -4 address' ping "$@"

# The calls of `nerdctl run --hostname shop --ip 10.0.0.80 --publish 8080:80`. It always detaches without a namespace.
address='IP=10.0.0.80;'
call() {
    python3 -c '
import json, os, sys
network = json.load(sys.stdin)
ports = [{"HostPort": 8080, "ContainerPort": 80, "Protocol": "tcp", "HostIP": "0.0.0.0"}]
plugin = network.pop("plugins")[0]
if os.path.exists(sys.argv[1]):
    plugin["prevResult"] = json.load(open(sys.argv[1]))
print(json.dumps(network | plugin | {"runtimeConfig": {"portMappings": ports}}))' "$at/result" </etc/cni/net.d/10-weft-app.conflist |
        CNI_COMMAND=$1 CNI_NETNS=$2 CNI_CONTAINERID=default-$(printf %064d 1) CNI_IFNAME=eth0 CNI_PATH=/opt/cni/bin \
            CNI_ARGS="IgnoreUnknown=1;${address}NERDCTL_CNI_DHCP_HOSTNAME=shop" /opt/cni/bin/weft >"$at/answer" ||
        { cat "$at/answer"; return 1; }
    case $1 in ADD) mv "$at/answer" "$at/result" ;; DEL) rm -f "$at/result" ;; esac
}
echo "page of shop" >"$at/web/index.html"
unshare --net busybox httpd -f -h "$at/web" &
server=$!
trap 'kill $server $containerd; wait || true' EXIT
until grep -qs httpd /proc/$server/cmdline && ! grep -qs unshare /proc/$server/cmdline; do sleep 0.05; done
call DEL ""
call ADD /proc/$server/ns/net
"$weft" endpoint ls app | grep '^shop .* 10.0.0.80/' | sed 's/^/listed /'
busybox wget -Y off -q -O - http://172.30.0.1:8080/
call CHECK /proc/$server/ns/net
nsenter --target $server --net ip address flush dev uplink0
call CHECK /proc/$server/ns/net || echo "check failed"
call DEL ""
echo "rules left: $(iptables -S | grep -c ' 172\.30\.' || true)"

# An internal network has no uplink. The former one is left, because its detachment had no namespace.
nsenter --target $server --net ip link del uplink0
"$weft" network create quiet --internal >/dev/null
sed -i 's/"app"/"quiet"/' /etc/cni/net.d/10-weft-app.conflist
until "$weft" network inspect quiet >/dev/null; do sleep 0.05; done
address=
call ADD /proc/$server/ns/net
echo "internal: $(nsenter --target $server --net ip -o link | grep -c uplink || true) uplinks"
call DEL ""

# The addresses of the uplinks are free again.
ls /var/lib/cni/networks/weft-uplink
