//! Heap profiling. After [`start`], jemalloc records the stack of about one allocation per 512 KiB
//! allocated. This requires jemalloc to be built and configured for profiling
//! (see [`crate::JEMALLOC_OPTIONS`]).

use crate::format::Profile;
use crate::symbols::{Frame, Symbols};

use std::collections::BTreeMap;

use std::fmt::Write as _;

pub use crate::allocator::start;

/// Name prefixes of jemalloc's internal functions, which are trimmed from allocation stacks.
const ALLOCATOR_PREFIXES: [&str; 3] = ["_rjem_", "prof_", "imalloc"];

/// The sampled heap allocations at one point in time.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Heap {
    /// Average number of allocated bytes between two samples.
    interval: u64,
    sites: Vec<AllocationSite>,
}

/// The allocations made from one call stack, estimated from samples.
#[derive(Clone, Debug, PartialEq)]
struct AllocationSite {
    /// Return addresses of the stack, innermost first.
    stack: Vec<usize>,
    in_use: Amount,
    /// Total allocated since sampling started, including memory that was freed.
    allocated: Amount,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Amount {
    objects: f64,
    bytes: f64,
}

/// The sample type that pprof tools display by default for a heap profile.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DefaultSampleType {
    /// Memory in use, as in Go's `heap` profile.
    InUse,
    /// All memory ever allocated, as in Go's `allocs` profile.
    Allocated,
}

impl Heap {
    /// Captures the current heap samples.
    ///
    /// # Errors
    /// Fails if profiling is unavailable or jemalloc's dump cannot be produced or parsed.
    pub fn now() -> Result<Heap, String> {
        let dump = crate::allocator::dump()?;
        Heap::parse(&dump)
            .ok_or_else(|| "failed to parse the jemalloc heap profile: unknown format".to_owned())
    }

    /// Parses a jemalloc heap dump. It starts with `heap_v2/INTERVAL`. Each allocation site has a
    /// line `@ ADDRESS ...`, followed by per-thread counts. The `t*` line sums all threads as
    /// `objects: bytes [objects: bytes]`, first in use and then cumulative.
    fn parse(text: &str) -> Option<Heap> {
        let (head, rest) = text.split_once('\n')?;
        let interval = head.strip_prefix("heap_v2/")?.parse().ok()?;
        let rest = rest.split("\nMAPPED_LIBRARIES:").next()?;

        let sites = rest.split("\n@ ").skip(1).map(|site| Heap::parse_site(site, interval));
        Some(Heap { interval, sites: sites.collect::<Option<_>>()? })
    }

    /// Parses the lines of one allocation site, which start after its `@`.
    fn parse_site(text: &str, interval: u64) -> Option<AllocationSite> {
        let mut lines = text.lines();

        let parse_address = |word: &str| usize::from_str_radix(word.strip_prefix("0x")?, 16).ok();
        let stack = lines.next()?.split_whitespace().map(parse_address).collect::<Option<_>>()?;

        let totals = lines.find_map(|line| line.trim().strip_prefix("t*:"))?;
        let mut numbers =
            totals.split(|c: char| !c.is_ascii_digit()).filter_map(|word| word.parse::<u64>().ok());
        let mut next_amount = || {
            let objects = numbers.next()?;
            let bytes = numbers.next()?;
            Some(Amount::from_samples(objects, bytes, interval))
        };
        let in_use = next_amount()?;
        let allocated = next_amount()?;

        Some(AllocationSite { stack, in_use, allocated })
    }

    /// Returns the change since `earlier`, without the stacks that did not change. Freed memory is
    /// negative.
    #[must_use]
    pub fn since(self, earlier: Heap) -> Heap {
        let mut changes = BTreeMap::<Vec<usize>, [Amount; 2]>::new();
        for (sign, sites) in [(1.0, self.sites), (-1.0, earlier.sites)] {
            for AllocationSite { stack, in_use, allocated } in sites {
                let site_changes = changes.entry(stack).or_default();
                for (change, amount) in site_changes.iter_mut().zip([in_use, allocated]) {
                    change.objects += sign * amount.objects;
                    change.bytes += sign * amount.bytes;
                }
            }
        }

        changes.retain(|_, change| *change != [Amount::default(); 2]);
        let sites = changes.into_iter().map(|(stack, [in_use, allocated])| AllocationSite {
            stack,
            in_use,
            allocated,
        });
        Heap { interval: self.interval, sites: sites.collect() }
    }

    /// Returns the number of sampled allocation sites.
    pub fn site_count(&self) -> usize {
        self.sites.len()
    }

    /// Converts the samples to a pprof profile.
    pub fn profile(&self, default_type: DefaultSampleType) -> Profile {
        let types = [
            ("alloc_objects", "count"),
            ("alloc_space", "bytes"),
            ("inuse_objects", "count"),
            ("inuse_space", "bytes"),
        ];
        let type_name =
            if default_type == DefaultSampleType::InUse { "inuse_space" } else { "alloc_space" };
        let period = i64::try_from(self.interval).unwrap_or(i64::MAX);
        let mut profile = Profile::new(&types)
            .with_period(("space", "bytes"), period)
            .with_default_type(type_name);

        let mut symbols = Symbols::default();
        for AllocationSite { stack, in_use, allocated } in &self.sites {
            let frames: Vec<_> =
                stack.iter().map(|address| symbols.frame(*address).clone()).collect();
            let skipped =
                frames.iter().take_while(|Frame(calls)| is_allocator_frame(&calls[0].name)).count();

            let values = [allocated.objects, allocated.bytes, in_use.objects, in_use.bytes]
                .map(|n| n.round() as i64);
            profile.add(&frames[skipped..], &values, &[]);
        }
        profile
    }

    /// Formats the samples in the legacy text format for heap profiles, which pprof tools also
    /// read.
    pub fn text(&self) -> String {
        let sum = |amount: fn(&AllocationSite) -> Amount| {
            self.sites.iter().map(amount).fold(Amount::default(), |sum, next| Amount {
                objects: sum.objects + next.objects,
                bytes: sum.bytes + next.bytes,
            })
        };
        let format_amounts = |in_use: Amount, allocated: Amount| {
            format!(
                "{:.0}: {:.0} [{:.0}: {:.0}]",
                in_use.objects, in_use.bytes, allocated.objects, allocated.bytes
            )
        };

        // Declare a sampling interval of 1, because the values are already scaled to estimate all
        // allocations.
        let totals = format_amounts(sum(|site| site.in_use), sum(|site| site.allocated));
        let mut out = format!("heap profile: {totals} @ heap/1\n");

        let mut symbols = Symbols::default();
        for AllocationSite { stack, in_use, allocated } in &self.sites {
            let addresses: String = stack.iter().map(|address| format!(" {address:#x}")).collect();
            // Writing to a String can't fail.
            let _ = writeln!(out, "{} @{addresses}", format_amounts(*in_use, *allocated));

            for address in stack {
                let Frame(calls) = symbols.frame(*address);
                for call in calls {
                    let _ = writeln!(
                        out,
                        "#\t{address:#x}\t{}\t{}:{}",
                        call.name, call.file, call.line
                    );
                }
            }
            out.push('\n');
        }
        out
    }
}

fn is_allocator_frame(name: &str) -> bool {
    ALLOCATOR_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

impl Amount {
    /// Scales sampled counts to estimated totals. An allocation of `size = bytes / objects` bytes
    /// is sampled with probability `1 - exp(-size / interval)`.
    fn from_samples(objects: u64, bytes: u64, interval: u64) -> Amount {
        if objects == 0 || interval == 0 {
            return Amount::default();
        }

        let objects = objects as f64;
        let bytes = bytes as f64;
        let size = bytes / objects;
        let probability = 1.0 - (-size / interval as f64).exp();

        let scale = 1.0 / probability;
        Amount { objects: objects * scale, bytes: bytes * scale }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jemalloc_dump_is_parsed_and_scaled() {
        let text = "heap_v2/524288\n  t*: 3: 1049088 [4: 1573376]\n  t0: 0: 0 [0: 0]\n@ 0x10 \
                    0x20\n  t*: 1: 512 [2: 524800]\n  t0: 1: 512 [2: 524800]\n@ 0x30\n  t*: 2: \
                    1048576 [2: 1048576]\n\nMAPPED_LIBRARIES:\n@ 55-66 r--p\n";
        let heap = Heap::parse(text).unwrap();

        assert_eq!((heap.interval, heap.site_count()), (524_288, 2));
        assert_eq!(heap.sites[0].stack, [0x10, 0x20]);
        // About one in 1024 allocations of 512 bytes is sampled.
        assert!((heap.sites[0].in_use.objects - 1024.5).abs() < 0.1, "{heap:?}");
        // About two thirds of 512 KiB allocations are sampled, so two samples stand for about
        // three.
        assert!((heap.sites[1].in_use.objects - 3.16).abs() < 0.01, "{heap:?}");

        assert_eq!(Heap::parse("heap profile: 1: 2 [1: 2] @ heap/1"), None);
        assert_eq!(Heap::parse("heap_v2/1\n t*: 0: 0 [0: 0]\n@ x\n t*: 1: 1 [1: 1]\n"), None);
    }
}
