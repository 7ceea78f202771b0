//! The page-level `bbolt` subcommands `pages`, `page`, `page-item` and `dump`.

use super::{format_bytes, number, open_source, page_ids, print, source};
use crate::pages::{Bucket, Kind, Meta, Page, RawDb};
use cli::{Call, Exit, Out};
use std::collections::BTreeSet;

const SEPARATOR: &str = "===============================================";

pub fn pages(call: &mut Call) -> Result<(), Exit> {
    let raw = open_source(call)?;
    let free = free(&raw).map_err(Exit::error)?;

    let mut out = Out::verbatim();
    out.line("ID       TYPE       ITEMS  OVRFLW")?;
    out.line("======== ========== ====== ======")?;

    let mut id = 0;
    while id < raw.walk_end() {
        if free.contains(&id) {
            out.line(format!("{id:<8} {:<10} {:<6} {:<6}", "free", "", ""))?;
            id += 1;
            continue;
        }

        let page = raw
            .page(id)
            .map_err(|reason| Exit::error(format!("page error: id={id}, err={reason}")))?;

        let overflow =
            if page.overflow() > 0 { page.overflow().to_string() } else { String::new() };
        let kind = page.kind().to_string();
        out.line(format!("{id:<8} {kind:<10} {:<6} {overflow:<6}", page.count()))?;

        id += 1 + page.overflow();
    }

    out.flush()
}

/// Returns the free pages from the stored freelist or, if there is none, all unreachable pages.
fn free(raw: &RawDb) -> Result<BTreeSet<u64>, String> {
    let meta = raw.newest_meta().ok_or("invalid database")?;
    if meta.has_freelist() {
        let page = raw.page(meta.freelist)?;
        let (_, ids) = page.freelist();
        return Ok(ids.collect());
    }

    let used = raw.reachable_pages()?;
    Ok((2..raw.walk_end()).filter(|id| !used.contains(id)).collect())
}

pub fn page(call: &mut Call) -> Result<(), Exit> {
    let ids = page_ids(call, 1)?;
    let all = call.parsed.is_true("all");
    match (all, ids.is_empty()) {
        (false, true) => return Err(Exit::error("page id required")),
        (true, false) => {
            return Err(Exit::error("invalid args: either use '--all' or 'pageid...'"));
        }
        _ => {}
    }

    let raw = RawDb::open_unlocked(&source(call)?)?;
    let format = call.parsed.text("format-value");
    let mut out = Out::verbatim();

    if all {
        let mut id = 0;
        loop {
            let overflow = read_and_print_page(&raw, id, format, &mut out)?;
            id += 1 + overflow;
            if id >= raw.walk_end() {
                break;
            }
            out.line(SEPARATOR)?;
        }
    } else {
        for (index, id) in ids.into_iter().enumerate() {
            if index > 0 {
                out.line(SEPARATOR)?;
            }
            read_and_print_page(&raw, id, format, &mut out)?;
        }
    }

    out.flush()
}

/// Prints page `id`, or why it cannot be read. Returns the number of overflow pages to skip.
fn read_and_print_page(raw: &RawDb, id: u64, format: &str, out: &mut Out) -> Result<u64, Exit> {
    let page = match raw.page(id) {
        Ok(page) => page,
        Err(reason) => {
            out.line(format!("Printing page {id} failed: {reason}. Continuing..."))?;
            return Ok(0);
        }
    };

    // Do not trust the overflow count of a page that cannot be fully decoded.
    let is_complete = print_page(&page, format, out)?;
    Ok(if is_complete { page.overflow() } else { 0 })
}

/// Prints a page up to the first decoding error, and returns whether it was printed completely.
fn print_page(page: &Page, format: &str, out: &mut Out) -> Result<bool, Exit> {
    out.line(format!("Page ID:    {}", page.id()))?;
    out.line(format!("Page Type:  {}", page.kind()))?;
    out.line(format!("Total Size: {} bytes", page.bytes.len()))?;
    out.line(format!("Overflow pages: {}", page.overflow()))?;

    let body = match page.kind() {
        Kind::Meta => match Meta::from_page(&page.bytes) {
            Some(meta) => meta_lines(&meta).into_iter().map(Ok).collect(),
            None => vec![Err("EOF".into())],
        },
        Kind::Leaf | Kind::Branch => elements(page, format),
        Kind::Freelist => freelist_lines(page).into_iter().map(Ok).collect(),
        Kind::Unknown(_) => Vec::new(),
    };

    for line in body {
        match line {
            Ok(line) => out.line(line)?,
            Err(reason) => {
                out.line(format!("Printing page {} failed: {reason}. Continuing...", page.id()))?;
                return Ok(false);
            }
        }
    }
    Ok(true)
}

fn meta_lines(meta: &Meta) -> Vec<Vec<u8>> {
    let lines = [
        format!("Version:    {}", meta.version),
        format!("Page Size:  {} bytes", meta.page_size),
        format!("Flags:      {:08x}", meta.flags),
        format!("Root:       <pgid={}>", meta.root),
        format!("Freelist:   <pgid={}>", meta.freelist),
        format!("HWM:        <pgid={}>", meta.high_water_mark),
        format!("Txn ID:     {}", meta.txid),
        format!("Checksum:   {:016x}", meta.checksum),
        String::new(),
    ];
    lines.map(String::into_bytes).to_vec()
}

fn elements(page: &Page, format: &str) -> Vec<Result<Vec<u8>, String>> {
    let head =
        [format!("Item Count: {}", page.count()), String::new()].map(|line| Ok(line.into_bytes()));
    let rows = (0..page.count()).map(|index| element(page, index, format));
    head.into_iter().chain(rows).chain([Ok(Vec::new())]).collect()
}

fn element(page: &Page, index: usize, format: &str) -> Result<Vec<u8>, String> {
    let element = page.element(index)?;
    let key = if gocompat::is_printable_text(element.key) {
        gocompat::quote(element.key)
    } else {
        super::hex(element.key)
    };

    let value = match page.kind() {
        Kind::Branch => format!("<pgid={}>", element.child).into_bytes(),
        _ if element.is_bucket => {
            let bucket = Bucket::from_value(element.value)?;
            format!("<pgid={},seq={}>", bucket.root_page(), bucket.sequence).into_bytes()
        }
        _ => format_bytes(element.value, format)?,
    };

    Ok([key.as_bytes(), b": ", &value].concat())
}

fn freelist_lines(page: &Page) -> Vec<Vec<u8>> {
    let (count, ids) = page.freelist();
    let head =
        [format!("Item Count: {count}"), format!("Overflow: {}", page.overflow()), String::new()];
    head.into_iter()
        .chain(ids.map(|id| id.to_string()))
        .chain([String::new()])
        .map(String::into_bytes)
        .collect()
}

pub fn item(call: &mut Call) -> Result<(), Exit> {
    let id = number(&call.arg(1))?;
    let index = number(&call.arg(2))?;
    let key_only = call.parsed.is_true("key-only");
    let value_only = call.parsed.is_true("value-only");
    if key_only && value_only {
        return Err(Exit::error("the --key-only or --value-only flag may be set, but not both"));
    }

    let page = RawDb::open_unlocked(&source(call)?)?.page(id).map_err(Exit::error)?;
    let count = page.count();
    let Some(index) = usize::try_from(index).ok().filter(|index| *index < count) else {
        let text =
            format!("leafPageElement: expected item index less than {count}, but got {index}");
        return Err(Exit::error(text));
    };
    if page.kind() != Kind::Leaf {
        let text =
            format!("leafPageElement: expected page type of 'leaf', but got '{}'", page.kind());
        return Err(Exit::error(text));
    }

    let element = page.element(index).map_err(Exit::error)?;
    let format = call.parsed.text("format");
    let mut lines = Vec::new();
    if !value_only {
        lines.push(format_bytes(element.key, format).map_err(Exit::error)?);
    }
    if !key_only {
        lines.push(format_bytes(element.value, format).map_err(Exit::error)?);
    }
    print(lines)
}

pub fn dump(call: &mut Call) -> Result<(), Exit> {
    let ids = page_ids(call, 1)?;
    if ids.is_empty() {
        return Err(Exit::error("page id required"));
    }

    let raw = RawDb::open_unlocked(&source(call)?)?;
    let mut out = Out::verbatim();
    for (position, id) in ids.into_iter().enumerate() {
        if position > 0 {
            out.line(SEPARATOR)?;
        }

        let bytes = raw.page_bytes(id).map_err(Exit::error)?;
        for line in hex_lines(&bytes, id * raw.page_size) {
            out.line(line)?;
        }
        out.line("")?;
    }

    out.flush()
}

/// Formats a hex dump with 16 bytes per line. Repeated lines collapse to `*`, except for the last
/// line.
fn hex_lines(bytes: &[u8], start: u64) -> Vec<String> {
    const WIDTH: usize = 16;

    let mut lines = Vec::new();
    let mut is_collapsing = false;
    let chunks: Vec<&[u8]> = bytes.chunks(WIDTH).collect();

    for (index, chunk) in chunks.iter().enumerate() {
        let offset = start + (index * WIDTH) as u64;
        let is_repeat = index > 0 && chunks[index - 1] == *chunk;
        let is_last = index + 1 == chunks.len();
        if is_repeat && !is_last {
            if !is_collapsing {
                lines.push(format!("{offset:07x} *"));
            }
            is_collapsing = true;
            continue;
        }

        is_collapsing = false;
        let pairs: Vec<String> = chunk.chunks(2).map(super::hex).collect();
        lines.push(format!("{offset:07x} {}", pairs.join(" ")));
    }
    lines
}
