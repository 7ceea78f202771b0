//! Network namespaces that let tests partition members and give them arbitrary addresses.
//!
//! [`Net::routed`] gives each member its own namespace, connected to a router namespace by a veth
//! pair. Clients run in the router namespace (see [`run`]), so they reach every member during a
//! partition. A partition is a routing rule that drops packets from one member to another. The
//! reverse direction stays open, and connections hang instead of being reset. A slow link is
//! limited to 256 kbit/s and requires `tc`.
//!
//! [`Net::with_addresses`] creates a single namespace with several addresses, such as those used in
//! a tutorial.
//!
//! Namespaces require root and the `ip` command. Their names contain the process ID, and they are
//! deleted when the [`Net`] is dropped.

use crate::process::{Launch, text};
use std::future::Future;
use std::process::Command;
use std::sync::Once;
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

static NEXT: AtomicU64 = AtomicU64::new(0);

/// The network namespaces of one test: a router namespace, where the test's clients run, and
/// optionally one namespace per member. All are deleted on drop.
#[derive(Debug)]
pub struct Net {
    namespaces: Vec<String>,
    icmp_blocked: Once,
    /// Whether this system supports limiting link bandwidth with `tc`.
    pub supports_slow_links: bool,
}

/// `tc` arguments for a slow link: its rate, and how long packets may queue before they are
/// dropped.
const SLOW_LINK_QDISC: [&str; 7] = ["tbf", "rate", "256kbit", "burst", "4kb", "latency", "1s"];

/// The router's table of routes with a small MTU.
const SMALL_MTU_TABLE: u32 = 100;

impl Net {
    /// Creates a router namespace and one namespace per member. If that is not possible, reports
    /// the test as skipped and returns `None`.
    pub fn routed(members: usize) -> Option<Net> {
        ok_or_skip(Net::try_routed(members))
    }

    /// Creates one namespace that has all of `addresses`. If that is not possible, reports the test
    /// as skipped and returns `None`.
    pub fn with_addresses(addresses: &[&str]) -> Option<Net> {
        ok_or_skip(Net::try_addresses(addresses))
    }

    fn try_routed(members: usize) -> Result<Net, String> {
        let mut net = Net::empty()?;
        ip(&["netns", "exec", net.router(), "sh", "-c", "echo 1 > /proc/sys/net/ipv4/ip_forward"])?;
        for n in 0..members {
            let namespace = net.add_namespace()?;
            let (link, router) = (format!("m{n}"), net.router());
            ip(&[
                "link", "add", &link, "netns", router, "type", "veth", "peer", "name", "eth0",
                "netns", &namespace,
            ])?;
            let gateway = format!("10.77.{n}.1");
            link_up(router, &link, &gateway)?;
            link_up(&namespace, "eth0", &address(n))?;
            ip(&["-n", &namespace, "route", "add", "default", "via", &gateway])?;
        }
        match net.shape(1, "eth0", true).and_then(|()| net.shape(1, "eth0", false)) {
            Ok(()) => net.supports_slow_links = true,
            Err(why) => crate::skipped!("cannot limit link bandwidth: {why}"),
        }
        Ok(net)
    }

    fn try_addresses(addresses: &[&str]) -> Result<Net, String> {
        let net = Net::empty()?;
        for address in addresses {
            ip(&["-n", net.router(), "addr", "add", &format!("{address}/32"), "dev", "lo"])?;
        }
        Ok(net)
    }

    /// Creates a network without member namespaces. It has only the router namespace, where the
    /// test's clients run.
    fn empty() -> Result<Net, String> {
        if !rustix::process::geteuid().is_root() {
            return Err("network namespaces need root".to_owned());
        }
        let mut net =
            Net { namespaces: Vec::new(), icmp_blocked: Once::new(), supports_slow_links: false };
        net.add_namespace()?;
        Ok(net)
    }

    fn add_namespace(&mut self) -> Result<String, String> {
        let name =
            format!("oxetcd-{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        ip(&["netns", "add", &name])?;
        self.namespaces.push(name.clone());
        ip(&["-n", &name, "link", "set", "lo", "up"])?;
        Ok(name)
    }

    fn router(&self) -> &str {
        &self.namespaces[0]
    }

    /// Configures `launch` to run in the namespace of member `n`, on etcd's default ports.
    pub fn configure_member(&self, n: usize, mut launch: Launch) -> Launch {
        launch.host = address(n);
        (launch.client_port, launch.peer_port) = (2379, 2380);
        launch.wrapper =
            ["ip", "netns", "exec", &self.namespaces[n + 1]].map(str::to_owned).to_vec();
        launch
    }

    /// Drops all packets from member `from` to member `to`. The reverse direction stays open.
    pub fn cut(&self, from: usize, to: usize) {
        self.rule("add", from, to, "blackhole").unwrap_or_else(|e| {
            panic!("failed to block traffic from member {from} to member {to}: {e}")
        });
    }

    /// Undoes one call of [`Net::cut`].
    pub fn uncut(&self, from: usize, to: usize) {
        self.rule("del", from, to, "blackhole").expect("failed to delete a routing rule");
    }

    /// Drops all packets between two members, in both directions.
    pub fn cut_both(&self, one: usize, other: usize) {
        self.cut(one, other);
        self.cut(other, one);
    }

    /// Drops packets of 1,400 bytes or more from member `from` to member `to`, like a wrong MTU.
    pub fn drop_large_packets(&self, from: usize, to: usize) {
        // Drop the router's ICMP errors. A single one would tell the sender the MTU for good.
        self.icmp_blocked.call_once(|| {
            let rule = "rule add iif lo ipproto 1 blackhole";
            self.configure_router(rule).expect("failed to block ICMP");
        });

        let table = format!("table {SMALL_MTU_TABLE}");
        let route = format!("route replace {} dev m{to} mtu lock 1399 {table}", address(to));
        self.configure_router(&route).expect("failed to add a route");
        self.rule("add", from, to, &table).expect("failed to add a routing rule");
    }

    /// Limits the bandwidth of member `n` in both directions.
    pub fn slow_down(&self, n: usize) {
        let both =
            self.shape(n + 1, "eth0", true).and_then(|()| self.shape(0, &format!("m{n}"), true));
        both.unwrap_or_else(|e| panic!("failed to limit the bandwidth of member {n}: {e}"));
    }

    fn shape(&self, namespace: usize, device: &str, slow: bool) -> Result<(), String> {
        let verb = if slow { "add" } else { "del" };
        let command = [
            "netns",
            "exec",
            &self.namespaces[namespace],
            "tc",
            "qdisc",
            verb,
            "dev",
            device,
            "root",
        ];
        ip(&[&command[..], if slow { &SLOW_LINK_QDISC } else { &[] }].concat())
    }

    /// Removes all partitions, and all limits on packet size and bandwidth.
    pub fn heal(&self) {
        let pairs = (1..self.namespaces.len())
            .flat_map(|a| (1..self.namespaces.len()).map(move |b| (a - 1, b - 1)));
        for (from, to) in pairs {
            // Ignore errors, because most pairs of members have no routing rule to delete.
            let _ = self.rule("del", from, to, "blackhole");
            let _ = self.rule("del", from, to, &format!("table {SMALL_MTU_TABLE}"));
        }
        for n in (0..self.namespaces.len() - 1).filter(|_| self.supports_slow_links) {
            let _ = self.shape(n + 1, "eth0", false);
            let _ = self.shape(0, &format!("m{n}"), false);
        }
    }

    fn rule(&self, verb: &str, from: usize, to: usize, action: &str) -> Result<(), String> {
        self.configure_router(&format!("rule {verb} iif m{from} to {} {action}", address(to)))
    }

    /// Runs `ip` in the router namespace, with the space-separated arguments in `line`.
    fn configure_router(&self, line: &str) -> Result<(), String> {
        let mut arguments = vec!["-n", self.router()];
        arguments.extend(line.split(' '));
        ip(&arguments)
    }

    /// Runs `work` in the namespace of member `n`. Threads that it spawns stay there.
    pub fn beside_member<T: Send>(&self, n: usize, work: impl FnOnce() -> T + Send) -> T {
        let inside = || {
            self.enter(n + 1);
            work()
        };
        let result = std::thread::scope(|scope| scope.spawn(inside).join());
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// Moves the current thread, and threads that it spawns later, into a namespace. Number 0 is
    /// the router's.
    fn enter(&self, namespace: usize) {
        let path = format!("/run/netns/{}", self.namespaces[namespace]);
        let file = std::fs::File::open(&path).unwrap_or_else(|e| panic!("{path}: {e}"));
        let moved = move_into_link_name_space(
            std::os::fd::AsFd::as_fd(&file),
            Some(LinkNameSpaceType::Network),
        );
        moved.unwrap_or_else(|e| panic!("cannot enter {path}: {e}"));
    }
}

impl Drop for Net {
    fn drop(&mut self) {
        for namespace in &self.namespaces {
            let _ = ip(&["netns", "del", namespace]);
        }
    }
}

/// Runs `work` on a new Tokio runtime, inside the router namespace of `net` if given, so that it
/// can reach the members.
pub fn run<T: Send>(net: Option<&Net>, work: impl Future<Output = T> + Send) -> T {
    run_local(net, async || work.await)
}

/// Like [`run`], for a future that cannot be sent to another thread.
pub fn run_local<T: Send>(net: Option<&Net>, work: impl AsyncFnOnce() -> T + Send) -> T {
    let inside = || {
        if let Some(net) = net {
            net.enter(0);
        }
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
        runtime.expect("failed to build the Tokio runtime").block_on(work())
    };
    // Use a separate thread, so that the test thread stays in its original network namespace.
    let result = std::thread::scope(|scope| scope.spawn(inside).join());
    result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

fn address(n: usize) -> String {
    format!("10.77.{n}.2")
}

fn link_up(namespace: &str, link: &str, address: &str) -> Result<(), String> {
    ip(&["-n", namespace, "addr", "add", &format!("{address}/24"), "dev", link])?;
    ip(&["-n", namespace, "link", "set", link, "up"])
}

fn ip(arguments: &[&str]) -> Result<(), String> {
    let result = Command::new("ip").args(arguments).output().map_err(|e| format!("ip: {e}"))?;
    match result.status.success() {
        true => Ok(()),
        false => Err(format!("ip {}: {}", arguments.join(" "), text(&result.stderr).trim())),
    }
}

fn ok_or_skip(result: Result<Net, String>) -> Option<Net> {
    result.inspect_err(|why| crate::skipped!("cannot create network namespaces: {why}")).ok()
}
