#!/usr/bin/env bash
# Starts systemd in new namespaces, on an overlay of the cached Debian. Called by machine.py.
# usage: boot.sh NAME ADDRESS
set -euo pipefail
name=$1
address=$2
cache=$OXETCD_MACHINES_CACHE
work=$OXETCD_MACHINES_WORK
dir=$work/$name

# Prints the directory name, the mount option and this process's cgroup for each hierarchy.
hierarchies() {
    awk -F : '{ name = $2; sub("name=", "", name); print (name ? name : "unified"), ($2 ? $2 : "-"), $3 }' \
        /proc/self/cgroup
}

# The machine's cgroups are children of the caller's, so the caller's limits still apply.
enter_cgroups() {
    local hierarchy own group
    while read -r hierarchy _ own; do
        group=/sys/fs/cgroup/$hierarchy$own/${work##*/}-$name
        mkdir "$group"
        case $hierarchy in
            cpuset) cp "$group"/../cpuset.{cpus,mems} "$group" ;;
            # The default would weigh the whole machine like one thread.
            cpu | cpu,*) echo 3072 >"$group/cpu.shares" ;;
        esac
        echo $$ >"$group/cgroup.procs"
    done <<<"$(hierarchies)"
}

mount_root() {
    mount -t overlay overlay -o "lowerdir=$cache/debian,upperdir=$dir/upper,workdir=$dir/work" "$dir/root"
    cd "$dir/root"
    mkdir -p cache shared old usr/lib/modules

    # containerd's overlays cannot lie on an overlay.
    mount --bind "$dir/var" var
    mount --bind -o ro "$cache" cache
    mount --bind "$work/shared" shared
}

# Only the network settings are writable, because the others are shared with the host.
mount_proc() {
    mount -t proc proc proc
    mount --bind proc/sys/net proc/sys/net
    mount --rbind proc/sys proc/sys
    mount -o remount,bind,ro proc/sys

    # The kubelet exits unless it finds these values, so it gets plain files that have them.
    local setting
    for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
        kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
        echo "${setting#*=}" >"$dir/${setting##*/}"
        mount --bind "$dir/${setting##*/}" "proc/sys/${setting%=*}"
    done
}

mount_sys() {
    mount -t sysfs -o ro sysfs sys
    mount -t tmpfs -o mode=755 tmpfs sys/fs/cgroup

    local hierarchy option
    while read -r hierarchy option _; do
        mkdir "sys/fs/cgroup/$hierarchy"
        case $option in
            -) mount -t cgroup2 cgroup2 "sys/fs/cgroup/$hierarchy" ;;
            name=*) mount -t cgroup -o "none,$option" cgroup "sys/fs/cgroup/$hierarchy" ;;
            *) mount -t cgroup -o "$option" cgroup "sys/fs/cgroup/$hierarchy" ;;
        esac
    done <<<"$(hierarchies)"
    mount -o remount,ro sys/fs/cgroup
}

mount_dev() {
    mount -t tmpfs -o mode=755 tmpfs dev
    cp -a /dev/{null,zero,full,random,urandom,tty} dev
    mkdir dev/pts dev/shm
    mount -t devpts -o newinstance,ptmxmode=0666,gid=5 devpts dev/pts
    ln -s pts/ptmx dev/ptmx

    # The kubelet insists on opening the kernel's log.
    ln -s null dev/kmsg
    touch dev/console
    mount --bind "$work/$name.log" dev/console
}

write_identity() {
    hostname "$name"
    echo "$name" >etc/hostname
    printf '127.0.0.1 localhost\n%s %s\n' "$address" "$name" >etc/hosts
    echo "nameserver ${address%.*}.254" >etc/resolv.conf
    md5sum <<<"$name" | cut -c 1-32 >etc/machine-id
}

if [ $$ != 1 ]; then
    enter_cgroups
    exec unshare --kill-child --mount --pid --net --uts --ipc --cgroup "$0" "$@"
fi

mount_root
mount_proc
mount_sys
mount_dev
write_identity

# machine.py adds the default route last.
until [ -n "$(ip route show default 2>/dev/null)" ]; do sleep 0.1; done

pivot_root . old
cd /
hash -r
umount --lazy /old
mount --make-rshared /
exec setpriv --bounding-set=-sys_time,-sys_module,-sys_rawio,-syslog \
    env -i container=lab /usr/lib/systemd/systemd
