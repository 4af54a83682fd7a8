# Boots a test host with Debian's systemd as its PID 1. systemd.rs runs this in the host's network, mount and UTS namespaces.
#
#   sh systemd.sh ROOT CGROUP SHARED PID_FILE
#
# ROOT is the mounted root disk. CGROUP is the path that becomes the host's root cgroup in every hierarchy. SHARED is a directory that
# the host can read under the same path. PID_FILE receives the PID that systemd has outside the host.
set -eu
root="${1:?}" cgroup="${2:?}" shared="${3:?}" pid_file="${4:?}"
cgroups=/sys/fs/cgroup

if [ $$ != 1 ]; then
    exec unshare --pid --fork --mount --ipc --propagation private sh "$0" "$@"
fi

# /etc is built from scratch, so the host has none of the machine's services, mounts or keys.
install_system() {
    mkdir -p dev proc sys run tmp var/tmp var/log var/lib/dpkg etc/docker etc/containerd etc/systemd/system
    mkdir -m 700 root
    chmod 1777 tmp var/tmp
    ln -s ../run var/run
    ln -s ../run/lock var/lock
    for link in /bin /sbin /lib*; do
        if [ -L "$link" ]; then cp -P "$link" .; fi
    done
    for file in passwd group alternatives ld.so.cache os-release protocols services shells; do
        if [ -e "/etc/$file" ]; then cp -a "/etc/$file" etc/; fi
    done
    tr -d - </proc/sys/kernel/random/uuid >etc/machine-id
    echo "127.0.0.1 localhost $(hostname)" >etc/hosts
    : >etc/resolv.conf
    : >var/lib/dpkg/status
    printf 'version = 2\ndisabled_plugins = ["io.containerd.grpc.v1.cri"]\n' >etc/containerd/config.toml
    rm -rf usr/bin/shoal* usr/local/bin/shoal* usr/lib/systemd/system/shoal.* usr/sbin/policy-rc.d
    # Units that set up hardware and the kernel are left out: both belong to the machine.
    rm -rf usr/lib/systemd/system/*.wants usr/lib/systemd/system-generators usr/lib/systemd/system-shutdown
    ln -s /lib/systemd/system/multi-user.target etc/systemd/system/default.target
    # Ordered like ifupdown's unit: a service that stops too late has no network.
    cat >etc/systemd/system/networking.service <<END
[Unit]
Wants=network.target systemd-journald.service
Before=network.target network-online.target
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=ip link set eth0 up
ExecStop=ip link set eth0 down
[Install]
WantedBy=multi-user.target
END
    systemctl --quiet --root "$root" enable networking.service containerd.service docker.service
}

mount_devices() {
    mount -t tmpfs -o mode=755 tmpfs dev
    mkdir dev/pts dev/net
    for device in null zero full random urandom tty net/tun; do
        if [ -e "/dev/$device" ]; then cp -a "/dev/$device" "dev/$device"; fi
    done
    mount -t devpts -o newinstance,ptmxmode=666 devpts dev/pts
    ln -s pts/ptmx dev/ptmx
}

# Moves this process into the host's cgroup of one hierarchy, and mounts only that subtree.
enter_hierarchy() {
    directory="$1"
    for part in $(echo "$cgroup" | tr / ' '); do
        mkdir -p "$directory/$part"
        for file in cpuset.cpus cpuset.mems; do
            if [ -e "$directory/tasks" ] && [ -e "$directory/$file" ]; then cat "$directory/$file" >"$directory/$part/$file"; fi
        done
        directory="$directory/$part"
    done
    echo $$ >"$directory/cgroup.procs"
    mkdir -p "$root$1"
    mount --bind "$directory" "$root$1"
}

mount_cgroups() {
    if [ -e $cgroups/cgroup.controllers ]; then
        enter_hierarchy $cgroups
        return
    fi
    mount -t tmpfs -o mode=755 tmpfs "$root$cgroups"
    for hierarchy in "$cgroups"/*; do
        if [ -L "$hierarchy" ]; then cp -P "$hierarchy" "$root$hierarchy"; else enter_hierarchy "$hierarchy"; fi
    done
    mount -o remount,bind,ro "$root$cgroups"
}

# Only the sysctls of the host's own network namespace are writable.
mount_kernel() {
    mount -t sysfs -o ro sysfs sys
    mount -t proc proc proc
    mount --bind proc/sys/net proc/sys/net
    mount --rbind proc/sys proc/sys
    mount -o remount,bind,ro proc/sys
    if [ -e proc/sysrq-trigger ]; then mount --bind dev/null proc/sysrq-trigger; fi
}

# /proc is still the machine's.
read -r outer_pid _ </proc/self/stat
mountpoint -q "$root"
cd "$root"
mkdir -p usr .usr/upper .usr/work
mount -t overlay -o "lowerdir=/usr,upperdir=$root/.usr/upper,workdir=$root/.usr/work" overlay usr
[ -e etc/machine-id ] || install_system
mount_devices
mount_kernel
mount_cgroups
mkdir -p "$root$shared"
mount --bind -o ro "$shared" "$root$shared"
exec 3>"$pid_file"
pivot_root . .
umount --lazy .
cd /
mount --make-rshared /
echo "$outer_pid" >&3
# In a PID namespace, a reboot only terminates that namespace. The capabilities are dropped as a second line of defence.
exec unshare --cgroup setpriv --bounding-set -sys_boot,-sys_time,-sys_module,-sys_rawio,-syslog,-audit_control,-audit_read \
    env -i container=shoal-test /lib/systemd/systemd 3>&-
