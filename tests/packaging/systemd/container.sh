#!/bin/bash
# Turns a root file system into a container. `boot` and `hosts` use these functions inside new namespaces.

# reset_units ROOT: disables all units, and allows packages to start their services.
reset_units() {
    local root=$1 unit
    rm -rf "$root/etc/systemd/system" "$root"/etc/rc?.d "$root/usr/sbin/policy-rc.d"
    mkdir -p "$root/etc/systemd/system/multi-user.target.wants"
    for unit in "$root"/usr/lib/systemd/system/multi-user.target.wants/* "$root"/usr/lib/systemd/system/{systemd-udev,getty}*; do
        ln -sf /dev/null "$root/etc/systemd/system/${unit##*/}"
    done
    : >"$root/etc/machine-id"
}

# exec_systemd ROOT: replaces this shell, which must be PID 1, with systemd.
exec_systemd() {
    local root=$1 device

    # The machine shares its kernel settings and devices, so they are read-only here, as in any container.
    mount -t proc proc "$root/proc"
    mount --bind "$root/proc/sys" "$root/proc/sys"
    mount -o remount,bind,ro "$root/proc/sys"
    mount -t sysfs -o ro sysfs "$root/sys"
    mount -t cgroup2 cgroup2 "$root/sys/fs/cgroup"
    mount -t tmpfs tmpfs "$root/run"
    mount -t tmpfs tmpfs "$root/tmp"
    mount -t tmpfs -o mode=755 tmpfs "$root/dev"
    for device in null zero full random urandom tty; do
        touch "$root/dev/$device"
        mount --bind "/dev/$device" "$root/dev/$device"
    done
    ln -s /proc/self/fd "$root/dev/fd"
    ln -s pts/ptmx "$root/dev/ptmx"
    mkdir "$root/dev/shm" "$root/dev/pts"
    mount -t tmpfs tmpfs "$root/dev/shm"
    mount -t devpts -o newinstance,ptmxmode=0666 devpts "$root/dev/pts"
    ip link set lo up

    # In a plain chroot, units could not create user namespaces.
    cd "$root" || exit
    mount --move . /
    # Credentials reach a unit through a shared mount.
    chroot . mount --make-rshared /
    exec chroot . setpriv --bounding-set=-sys_module,-sys_time,-sys_boot,-sys_rawio,-syslog,-mknod \
        env -i container=packetboat PATH=/usr/sbin:/usr/bin:/sbin:/bin \
        /lib/systemd/systemd --system --show-status=no systemd.unit=multi-user.target
}
