//! bbolt's consistency check. Reports all errors in a database file, with bbolt's messages.

use super::tree::Bucket;
use super::{Kind, Page, RawDb, Root};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of errors reported.
const ERRORS_MAX: usize = 10_000;
/// Maximum bucket nesting and tree depth that the check descends into.
const NESTED_MAX: usize = 64;
/// IDs of the two meta pages, which nothing references.
const META_PAGES: [u64; 2] = [0, 1];

/// Function that formats keys in error messages.
pub type KeyFormatter = fn(&[u8]) -> String;

struct Check<'a> {
    raw: &'a RawDb,
    high_water_mark: u64,
    format_key: KeyFormatter,
    free: BTreeSet<u64>,
    /// Pages found to be reachable so far.
    reached: BTreeSet<u64>,
    errors: Vec<String>,
}

/// Checks the newest state of the database and returns the errors found. With `from`, checks only
/// the subtree at that page.
///
/// # Errors
/// Fails if neither meta page is valid.
pub fn check(
    raw: &RawDb,
    from: Option<u64>,
    format_key: KeyFormatter,
) -> Result<Vec<String>, String> {
    let meta = raw.newest_meta().ok_or("invalid database")?;
    let mut check = Check {
        raw,
        high_water_mark: meta.high_water_mark,
        format_key,
        free: BTreeSet::new(),
        reached: BTreeSet::from(META_PAGES),
        errors: Vec::new(),
    };

    // Find the free pages.
    if meta.has_freelist() {
        check.check_freelist(meta.freelist);
    } else if let (Some(_), Ok(used)) = (from, raw.reachable_pages()) {
        // No freelist is stored, so treat the pages unreachable from the root bucket as free. Only
        // a check that starts at `from` needs this, because a full check visits only reachable
        // pages.
        check.free = (2..check.scan_end()).filter(|id| !used.contains(id)).collect();
    }

    // Walk the subtree, or the whole database.
    let root_bucket = Bucket { root: Root::Page(meta.root), sequence: meta.sequence };
    match from {
        Some(page) if !(2..meta.high_water_mark).contains(&page) => {
            check.report(format!("page ID ({page}) out of range [2, {})", meta.high_water_mark));
        }

        Some(page) => {
            check.check_tree(page);
            check.buckets_below(&Root::Page(page), 0);
        }

        None => {
            check.check_bucket(&root_bucket, 0);

            // Without a stored freelist, unreachable pages are free by definition.
            if meta.has_freelist() {
                check.report_lost_pages();
            }
        }
    }

    Ok(check.errors)
}

fn format_stack(ancestors: &[u64]) -> String {
    let ids: Vec<String> = ancestors.iter().map(u64::to_string).collect();
    format!("[{}]", ids.join(" "))
}

impl Check<'_> {
    fn report(&mut self, text: String) {
        if self.errors.len() < ERRORS_MAX {
            self.errors.push(text);
        }
    }

    /// Returns the ID after the last page that is both allocated and within the file.
    fn scan_end(&self) -> u64 {
        self.high_water_mark.min(self.raw.file_len / self.raw.page_size)
    }

    /// Reports the pages that are neither reachable nor free.
    fn report_lost_pages(&mut self) {
        let is_lost = |id: &u64| !self.reached.contains(id) && !self.free.contains(id);
        let lost: Vec<u64> = (0..self.scan_end()).filter(is_lost).take(ERRORS_MAX).collect();
        for id in lost {
            self.report(format!("page {id}: unreachable unfreed"));
        }
    }

    fn check_freelist(&mut self, id: u64) {
        let page = match self.raw.page(id) {
            Ok(page) if page.kind() == Kind::Freelist => page,
            Ok(page) => {
                self.report(format!("invalid freelist page: {id}, page type is {}", page.kind()));
                return;
            }
            Err(reason) => {
                self.report(format!("page {id}: {reason}"));
                return;
            }
        };
        self.reached.extend(id..=id + page.overflow());

        let (_, pages) = page.freelist();
        for id in pages.collect::<Vec<_>>() {
            let is_new = self.free.insert(id);
            if !is_new {
                self.report(format!("page {id}: already freed"));
            }
        }
    }

    fn check_bucket(&mut self, bucket: &Bucket, depth: usize) {
        if let Root::Page(id) = bucket.root {
            self.check_tree(id);
            self.buckets_below(&bucket.root, depth);
        }
    }

    fn buckets_below(&mut self, root: &Root, depth: usize) {
        if depth > NESTED_MAX {
            self.report("buckets are nested too deeply; the file may contain a cycle".into());
            return;
        }

        match self.raw.buckets_in(root) {
            Ok(buckets) => {
                for (_, bucket) in &buckets {
                    self.check_bucket(bucket, depth + 1);
                }
            }
            // Report the read error only if there is no other error, because `check_tree` has
            // normally reported the unreadable page already.
            Err(reason) if self.errors.is_empty() => self.report(reason),
            Err(_) => {}
        }
    }

    fn check_tree(&mut self, root: u64) {
        let raw = self.raw;
        let walked = raw.walk(&Root::Page(root), &mut |page, ancestors| {
            match page {
                Ok(page) => self.check_page(page, ancestors),
                Err(reason) => {
                    let id = ancestors.last().copied().unwrap_or_default();
                    self.report(format!("page {id}: {reason}"));
                }
            }
            if self.errors.len() < ERRORS_MAX { Ok(()) } else { Err("too many errors".into()) }
        });

        if walked.is_ok() {
            self.check_key_order(root, None, None, &mut Vec::new());
        }
    }

    fn check_page(&mut self, page: &Page, ancestors: &[u64]) {
        let id = page.id();
        let stack = format_stack(ancestors);

        if id > self.high_water_mark {
            self.report(format!(
                "page {id}: out of bounds: {} (stack: {stack})",
                self.high_water_mark
            ));
        }

        for id in id..=id + page.overflow() {
            let is_first_reference = self.reached.insert(id);
            if !is_first_reference {
                self.report(format!("page {id}: multiple references (stack: {stack})"));
            }
        }

        if self.free.contains(&id) {
            self.report(format!("page {id}: reachable freed"));
        } else if !matches!(page.kind(), Kind::Branch | Kind::Leaf) {
            self.report(format!("page {id}: invalid type: {} (stack: {stack})", page.kind()));
        }
    }

    /// Checks that the keys under page `id` are sorted and within the bounds set by its parent.
    /// Returns the last key.
    fn check_key_order(
        &mut self,
        id: u64,
        low: Option<&[u8]>,
        high: Option<&[u8]>,
        ancestors: &mut Vec<u64>,
    ) -> Option<Vec<u8>> {
        // Stop silently at excessive depth or an unreadable page, because `check_tree` has already
        // reported those.
        if ancestors.len() > NESTED_MAX {
            return None;
        }
        let page = self.raw.page(id).ok()?;

        ancestors.push(id);
        let elements: BTreeMap<usize, _> = (0..page.count())
            .filter_map(|index| Some((index, page.element(index).ok()?)))
            .collect();
        let is_branch = page.kind() == Kind::Branch;

        // The first key is compared with the parent's lower bound, and each other one with the last
        // key under the element before it.
        let mut previous = low.map(<[u8]>::to_vec);
        for (index, element) in &elements {
            let at =
                if is_branch { (element.child, "branch", *index) } else { (id, "leaf", *index) };
            self.check_key_position(at, element.key, previous.as_deref(), high, ancestors);

            previous = if is_branch {
                // A child's keys are bounded by the key of the next element.
                let child_high = elements.get(&(index + 1)).map(|next| next.key).or(high);
                self.check_key_order(element.child, Some(element.key), child_high, ancestors)
            } else {
                Some(element.key.to_vec())
            };
        }

        ancestors.pop();
        if elements.is_empty() { None } else { previous }
    }

    /// Checks that `key` lies between `before` and `high`. `at` has the page ID, page type and
    /// element index for the error messages.
    fn check_key_position(
        &mut self,
        at: (u64, &str, usize),
        key: &[u8],
        before: Option<&[u8]>,
        high: Option<&[u8]>,
        ancestors: &[u64],
    ) {
        let (page, kind, index) = at;
        let format_key = self.format_key;
        let stack = format_stack(ancestors);
        let name = format!("key[{index}]=(hex){} on {kind} page({page})", format_key(key));
        let above = before.map(format_key).unwrap_or_default();

        let is_out_of_order = before.is_some_and(|before| before > key);
        if index == 0 && is_out_of_order {
            self.report(format!(
                "the first {name} needs to be >= the key in the ancestor ({above}). Stack: {stack}"
            ));
        }
        if index > 0 && is_out_of_order {
            self.report(format!(
                "{name} needs to be > (found <) than previous element (hex){above}. Stack: {stack}"
            ));
        }
        if index > 0 && before == Some(key) {
            self.report(format!(
                "{name} needs to be > (found =) than previous element (hex){above}. Stack: {stack}"
            ));
        }

        if high.is_some_and(|high| key >= high) {
            self.report(format!(
                "{name} needs to be < than key of the next element in ancestor (hex){above}. \
                 Pages stack: {stack}"
            ));
        }
    }
}
