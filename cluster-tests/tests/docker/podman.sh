# Runs a container with Podman that reads a page of the container `web` on another host.
at=$PWD
export WEFT_SOCKET="$at/weft.sock" PODMAN_IGNORE_CGROUPSV1_WARNING=1
mkdir -p /etc/containers /var/lib/containers /usr/local/libexec/netavark
mount -t tmpfs tmpfs /var/lib/containers
ln -s "$PROGRAM" /usr/local/libexec/netavark/weft
cat >/etc/containers/containers.conf <<'CONFIG'
[containers]
default_ulimits = ["nofile=20000:20000", "nproc=32768:32768"]
[engine]
cgroup_manager = "cgroupfs"
events_logger = "file"
runtime = "runc"
CONFIG
podman network create --driver weft app >/dev/null
podman run --rm --network podman --network app --rootfs "$at/web" /bin/busybox wget -q -O - http://web/
podman network rm app >/dev/null
