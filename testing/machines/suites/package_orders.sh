#!/usr/bin/env bash
# Replaces the distribution's etcd-server package with ours, and goes back, in various orders. The
# data, the etcd user, the settings and the unit's enablement must survive each of them.
#
# usage: package_orders.sh CASE ETCD-SERVER.deb
#
# debian.py runs each case on a new machine. Never run it on a host whose etcd you need.
set -Eeuo pipefail
trap 'echo "failed: $BASH_COMMAND" >&2; exit 1' ERR

ours=/shared/oxetcd.deb
theirs=$2
data=/var/lib/etcd/default/member/kept
# Only the test machines have this file, so the script stops on any other host.
[ -f $ours ]

# The distribution's etcd may be older than 3.5.
export OXETCD_REPLACE_OLD_ETCD=yes DEBIAN_FRONTEND=noninteractive

apt_get() { apt-get --yes --no-install-recommends -o Dpkg::Options::=--force-confold "$@"; }

# set_up_member PACKAGE: installs a package, and adds what an administrator and a member would.
set_up_member() {
    apt_get install "$1"
    echo ETCD_NAME=kept >>/etc/default/etcd
    systemctl enable etcd

    mkdir -p "${data%/*}"
    echo kept >$data
    chown -R etcd:etcd /var/lib/etcd
}

check_data() {
    grep -x kept $data
    [ "$(stat -c %U:%G $data)" = etcd:etcd ]
}

# check_member PACKAGE-NAME: checks that this package would start the member at the next boot.
check_member() {
    check_data
    grep -x ETCD_NAME=kept /etc/default/etcd
    [ "$(dpkg-query --search /usr/bin/etcd)" = "$1: /usr/bin/etcd" ]
    [ "$(systemctl is-enabled etcd)" = enabled ]
    [ -f /etc/systemd/system/multi-user.target.wants/etcd.service ]
    etcd --version
}

case_replace_with_apt() {
    set_up_member $theirs
    apt_get install $ours
    check_member oxetcd

    apt_get purge etcd-server
    check_member oxetcd
    [ -z "$(find /etc/rc?.d -name '*etcd')" ]
}

# Unlike apt, dpkg removes the old package after it has unpacked the new one.
case_replace_with_dpkg() {
    set_up_member $theirs
    dpkg --force-confold --install $ours
    check_member oxetcd

    dpkg --purge etcd-server
    check_member oxetcd
}

case_replace_and_purge_in_one_command() {
    set_up_member $theirs
    apt_get install --purge $ours
    [ ! -e /etc/init.d/etcd ]
    check_member oxetcd
}

case_purge_during_unfinished_installation() {
    set_up_member $theirs
    dpkg --remove etcd-server
    dpkg --unpack $ours
    dpkg --purge etcd-server
    dpkg --force-confold --configure oxetcd
    check_member oxetcd
}

case_purge_both() {
    set_up_member $theirs
    apt_get install $ours
    dpkg --purge oxetcd
    dpkg --purge etcd-server
    check_data
    [ -z "$(find /etc/systemd/system -name 'etcd*.service')" ]
}

case_go_back_and_forth() {
    set_up_member $theirs
    apt_get install $ours
    apt_get install $theirs
    dpkg --purge oxetcd
    check_member etcd-server

    apt_get install $ours
    dpkg --purge etcd-server
    check_member oxetcd

    apt_get install --purge $theirs
    check_member etcd-server
}

case_start_with_ours() {
    set_up_member $ours
    apt_get install --purge $theirs
    check_member etcd-server
}

case_upgrade_and_reinstall() {
    set_up_member $ours
    dpkg --install $ours
    dpkg --remove oxetcd
    dpkg --install $ours
    check_member oxetcd
}

case_masked_unit_stays_masked() {
    set_up_member $theirs
    systemctl mask etcd
    apt_get install --purge $ours
    [ "$(readlink /etc/systemd/system/etcd.service)" = /dev/null ]
}

case_unknown_purge_script_stops_installation() {
    set_up_member $theirs
    echo '#!/usr/bin/perl' >"$(dpkg-query --control-path etcd-server postrm)"
    if dpkg --force-confold --install $ours; then false; fi
    check_member etcd-server
}

# set_up_version VERSION: sets up an etcd-server that dpkg lists as VERSION, and enables its check.
set_up_version() {
    set_up_member $theirs
    sed -i "/^Package: etcd-server$/,/^$/s/^Version: .*/Version: $1/" /var/lib/dpkg/status
    unset OXETCD_REPLACE_OLD_ETCD
}

check_refused() {
    if "$@" >/run/output 2>&1; then false; fi
    grep 'refusing to replace etcd-server' /run/output
}

case_old_version_is_refused_with_dpkg() {
    set_up_version 3.4.0
    check_refused dpkg --force-confold --install $ours
    check_refused dpkg --force-confold --install $ours
    check_member etcd-server
}

# apt removes the old package before it runs any script of the new one.
case_old_version_is_refused_with_apt() {
    set_up_version 3.4.0
    check_refused apt_get install --purge $ours
    apt_get install $theirs
    check_member etcd-server
}

case_purge_after_refusal_keeps_data() {
    set_up_version 3.4.0
    check_refused apt_get install --purge $ours
    dpkg --purge etcd-server
    check_data
}

case_old_version_with_data_elsewhere_is_refused() {
    set_up_version 3.4.0
    mv /var/lib/etcd/default /srv/etcd
    echo ETCD_DATA_DIR=/srv/etcd >>/etc/default/etcd
    check_refused dpkg --force-confold --install $ours
}

case_old_version_without_data_is_replaced_for_good() {
    set_up_version 3.4.0
    mv /var/lib/etcd/default /srv/etcd
    dpkg --force-confold --install $ours

    mv /srv/etcd /var/lib/etcd/default
    dpkg --install $ours
    dpkg --remove oxetcd
    dpkg --install $ours
    check_member oxetcd
}

case_supported_version_is_replaced() {
    set_up_version 3.5.16-4
    dpkg --force-confold --install $ours
    check_member oxetcd
}

"case_$1"
