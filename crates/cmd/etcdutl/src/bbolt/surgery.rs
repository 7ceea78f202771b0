//! The `bbolt surgery` commands, each of which writes a copy of a corrupted database with one
//! repair applied.

use super::{copy, number, print, source};
use crate::pages::{Kind as PageKind, Meta, NO_FREELIST, Page, RawDb};
use cli::{Call, Command, Exit, Flag, Kind};
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

const OUTPUT: Flag =
    Flag::new("output", Kind::Text, "", "path to the output db file (required)").required();
const PAGE: Flag = Flag::new("pageId", Kind::Uint, "0", "page Id (required)").required();

/// The `bbolt surgery` command group.
pub const COMMAND: Command = Command {
    usage: "surgery",
    short: "surgery related commands",
    commands: &[
        Command {
            usage: "revert-meta-page <bbolt-file>",
            short: "Revert the meta page to revert the changes performed by the latest transaction",
            flags: &[OUTPUT],
            exact_args: Some(1),
            run: Some(revert_meta_page),
            ..Command::EMPTY
        },
        Command {
            usage: "copy-page <bbolt-file>",
            short: "Copy page from the source page Id to the destination page Id",
            flags: &[
                OUTPUT,
                Flag::new("from-page", Kind::Uint, "0", "source page Id (required)").required(),
                Flag::new("to-page", Kind::Uint, "0", "destination page Id (required)").required(),
            ],
            exact_args: Some(1),
            run: Some(copy_page),
            ..Command::EMPTY
        },
        Command {
            usage: "clear-page <bbolt-file>",
            short: "Clears all elements from the given page, which can be a branch or leaf page",
            flags: &[OUTPUT, PAGE],
            exact_args: Some(1),
            run: Some(clear_page),
            ..Command::EMPTY
        },
        Command {
            usage: "clear-page-elements <bbolt-file>",
            short: "Clears elements from the given page, which can be a branch or leaf page",
            flags: &[
                OUTPUT,
                PAGE,
                Flag::new(
                    "from-index",
                    Kind::Int,
                    "0",
                    "start element index (included) to clear, starting from 0 (required)",
                )
                .required(),
                Flag::new(
                    "to-index",
                    Kind::Int,
                    "0",
                    "end element index (excluded) to clear, starting from 0, -1 means to the end \
                     of page (required)",
                )
                .required(),
            ],
            exact_args: Some(1),
            run: Some(clear_page_elements),
            ..Command::EMPTY
        },
        Command {
            usage: "freelist",
            short: "freelist related surgery commands",
            commands: &[
                Command {
                    usage: "abandon <bbolt-file>",
                    short: "Abandon the freelist from both meta pages",
                    flags: &[OUTPUT],
                    exact_args: Some(1),
                    run: Some(abandon),
                    ..Command::EMPTY
                },
                Command {
                    usage: "rebuild <bbolt-file>",
                    short: "Rebuild the freelist",
                    flags: &[OUTPUT],
                    exact_args: Some(1),
                    run: Some(rebuild),
                    ..Command::EMPTY
                },
            ],
            ..Command::EMPTY
        },
        Command {
            usage: "meta",
            short: "meta page related surgery commands",
            commands: &[
                Command {
                    usage: "validate <bbolt-file>",
                    short: "Validate both meta pages",
                    exact_args: Some(1),
                    run: Some(validate),
                    ..Command::EMPTY
                },
                Command {
                    usage: "update <bbolt-file>",
                    short: "Update fields in meta pages",
                    flags: &[
                        OUTPUT,
                        Flag::new(
                            "fields",
                            Kind::List,
                            "",
                            "comma separated list of fields (supported fields: pageSize, root, \
                             freelist and pgid) to be updated, and each item is a colon-separated \
                             key-value pair",
                        ),
                        Flag::new(
                            "meta-page",
                            Kind::Uint,
                            "0",
                            "the meta page ID to operate on, valid values are 0 and 1",
                        ),
                    ],
                    exact_args: Some(1),
                    run: Some(update),
                    ..Command::EMPTY
                },
            ],
            ..Command::EMPTY
        },
    ],
    ..Command::EMPTY
};

/// The output file of a surgery command, and the path of the source that it was copied from.
struct OutputDb {
    source: PathBuf,
    file: File,
}

impl OutputDb {
    /// Copies the source database to `--output`. `name` is the prefix for error messages.
    fn new(call: &Call, name: &str) -> Result<OutputDb, Exit> {
        let output = call.parsed.text("output");
        if output.is_empty() {
            let text = "output database path wasn't given, specify output database file path with \
                        --output option";
            return Err(Exit::error(text));
        }

        let source = source(call)?;
        let file = copy(&source, Path::new(output))
            .map_err(|reason| Exit::error(format!("[{name}] copy file failed: {reason}")))?;
        Ok(OutputDb { source, file })
    }

    fn pages(&self) -> Result<RawDb, String> {
        RawDb::open_unlocked(&self.source).map_err(|exit| exit.error.unwrap_or_default())
    }

    fn write(&self, at: u64, bytes: &[u8]) -> Result<(), String> {
        self.file
            .write_all_at(bytes, at)
            .map_err(|e| format!("write the copy: {}", gocompat::format_os_error(&e)))
    }

    fn write_page(&self, raw: &RawDb, page: &Page) -> Result<(), String> {
        self.write(page.id() * raw.page_size, &page.bytes)
    }

    fn sync(&self) -> Result<(), String> {
        self.file
            .sync_all()
            .map_err(|e| format!("sync the copy: {}", gocompat::format_os_error(&e)))
    }

    /// Overwrites page `to` with the contents of page `from`.
    fn copy_page(&self, raw: &RawDb, from: u64, to: u64) -> Result<(), String> {
        let mut page = raw.page(from)?;
        page.set_id(to);
        self.write_page(raw, &page)?;
        self.sync()
    }
}

fn failed(name: &str) -> impl Fn(String) -> Exit {
    move |reason| Exit::error(format!("{name} command failed: {reason}"))
}

fn revert_meta_page(call: &mut Call) -> Result<(), Exit> {
    let output = OutputDb::new(call, "revert-meta-page")?;

    let revert = || {
        let raw = output.pages()?;
        let first_txid = raw.meta(0)?.txid;
        let second_txid = raw.meta(1)?.txid;
        let newer = u64::from(first_txid < second_txid);
        let older = 1 - newer;
        output.copy_page(&raw, older, newer)
    };
    revert().map_err(failed("revert-meta-page"))?;

    print(["The meta page is reverted."])
}

fn copy_page(call: &mut Call) -> Result<(), Exit> {
    let from = call.parsed.uint("from-page");
    let to = call.parsed.uint("to-page");
    if from == to {
        return Err(Exit::error(format!(
            "'--from-page' and '--to-page' have the same value: {from}"
        )));
    }

    let output = OutputDb::new(call, "copy-page")?;
    let copy_and_inspect = || {
        let raw = output.pages()?;
        output.copy_page(&raw, from, to)?;
        Ok(newer_meta(&raw)?.has_freelist())
    };
    let has_freelist = copy_and_inspect().map_err(failed("copy-page"))?;

    let mut lines = Vec::new();
    if has_freelist {
        lines.push("WARNING: the free list might have changed.".to_owned());
        lines.push(ABANDON_FREELIST_HINT.to_owned());
    }

    lines.push(format!("The page {from} was successfully copied to page {to}"));
    print(lines)
}

const ABANDON_FREELIST_HINT: &str =
    "Please consider executing `./bbolt surgery freelist abandon ...`";

/// Returns the meta page with the higher transaction ID, without validating it.
fn newer_meta(raw: &RawDb) -> Result<Meta, String> {
    let first = raw.meta(0)?;
    let second = raw.meta(1)?;
    Ok(if first.txid > second.txid { first } else { second })
}

/// The value of `--to-index` that means all remaining elements.
const END_OF_PAGE: i64 = -1;

fn clear_page(call: &mut Call) -> Result<(), Exit> {
    let id = page_id_to_clear(call)?;
    clear(call, "clear-page", "clear-page", id, 0, END_OF_PAGE)?;
    print([format!("The page ({id}) was cleared")])
}

fn clear_page_elements(call: &mut Call) -> Result<(), Exit> {
    let id = page_id_to_clear(call)?;
    let from = call.parsed.int("from-index");
    let to = call.parsed.int("to-index");

    clear(call, "clear-page-element", "clear-page-elements", id, from, to)?;
    print([format!("All elements in [{from}, {to}) in page {id} were cleared")])
}

fn page_id_to_clear(call: &Call) -> Result<u64, Exit> {
    match call.parsed.uint("pageId") {
        id @ (0 | 1) => Err(Exit::error(format!("the pageId must be at least 2, but got {id}"))),
        id => Ok(id),
    }
}

/// Writes a copy of the database without the elements `[from, to)` of page `id`. Errors name the
/// command as `copy_label` while the file is copied, and as `name` afterward.
fn clear(
    call: &Call,
    copy_label: &str,
    name: &str,
    id: u64,
    from: i64,
    to: i64,
) -> Result<(), Exit> {
    let output = OutputDb::new(call, copy_label)?;

    let clear = || {
        let raw = output.pages()?;
        let mut page = raw.page(id).map_err(|reason| format!("ReadPage failed: {reason}"))?;
        let old_overflow = page.overflow();
        let is_branch = page.kind() == PageKind::Branch;

        let Some(kept) = remaining_elements(&page, from, to)? else { return Ok(false) };
        shrink(&mut page, &kept, raw.page_size)?;

        output.write_page(&raw, &page).map_err(|reason| format!("WritePage failed: {reason}"))?;
        output.sync()?;

        // Dropped overflow pages and the children of cleared branch elements become unreachable.
        Ok(old_overflow != page.overflow() || is_branch)
    };
    let has_abandoned_pages = clear().map_err(failed(name))?;

    if has_abandoned_pages {
        print([
            "WARNING: The clearing has abandoned some pages that are not yet referenced from free \
             list.",
            ABANDON_FREELIST_HINT,
        ])?;
    }
    Ok(())
}

/// Returns the indexes of the elements outside `[from, to)`, or `None` if the page is empty.
fn remaining_elements(page: &Page, from: i64, to: i64) -> Result<Option<Vec<usize>>, String> {
    if !matches!(page.kind(), PageKind::Leaf | PageKind::Branch) {
        return Err(format!("can't clear elements in \"{}\" page", page.kind()));
    }

    let count = page.count() as i64;
    if count == 0 {
        return Ok(None);
    }

    if !(0..count).contains(&from) {
        return Err(format!("the start index ({from}) is out of range [0, {count})"));
    }
    if to != END_OF_PAGE && !(0..=count).contains(&to) {
        return Err(format!("the end index ({to}) is out of range [0, {count}]"));
    }
    if to != END_OF_PAGE && from > to {
        return Err(format!("the start index ({from}) is bigger than the end index ({to})"));
    }
    if from == to {
        return Err(format!("invalid: the start index ({from}) is equal to the end index ({to})"));
    }

    let end = if to == END_OF_PAGE { count } else { to };
    let cleared = from..end;
    let kept = (0..count).filter(|index| !cleared.contains(index));
    Ok(Some(kept.map(|index| index as usize).collect()))
}

const HEADER: usize = 16;
const ELEMENT: usize = 16;
/// Size of the meta fields that follow the page header, in bytes.
const META_BYTES: usize = 64;
/// Page types, as stored in the low byte of a page header's flags.
const META_FLAG: u8 = 0x04;
const FREELIST_FLAG: u8 = 0x10;

/// Repacks the page with only the `kept` elements and drops the overflow pages that are no longer
/// needed.
fn shrink(page: &mut Page, kept: &[usize], page_size: u64) -> Result<(), String> {
    let old = page.clone();
    let mut data_offset = HEADER + ELEMENT * kept.len();

    for (new_index, old_index) in kept.iter().enumerate() {
        let element = old.element(*old_index)?;

        // Copy the element's header, and point its `pos` field at the new location of the key.
        let header_offset = HEADER + ELEMENT * new_index;
        let header = &old.bytes[HEADER + ELEMENT * old_index..][..ELEMENT];
        page.bytes[header_offset..header_offset + ELEMENT].copy_from_slice(header);
        let pos_offset =
            if old.kind() == PageKind::Leaf { header_offset + 4 } else { header_offset };
        // The cast is safe, because a page and its overflow are smaller than 4 GiB.
        let pos = (data_offset - header_offset) as u32;
        page.bytes[pos_offset..pos_offset + 4].copy_from_slice(&pos.to_le_bytes());

        // Copy its key and value to that location.
        let key_end = data_offset + element.key.len();
        let value_end = key_end + element.value.len();
        let overlaps = "page elements overlap";
        page.bytes.get_mut(data_offset..key_end).ok_or(overlaps)?.copy_from_slice(element.key);
        page.bytes.get_mut(key_end..value_end).ok_or(overlaps)?.copy_from_slice(element.value);
        data_offset = value_end;
    }

    // Fit the page's header and length to the new contents.
    page.set_count(u16::try_from(kept.len()).map_err(|e| e.to_string())?);
    let pages = (data_offset as u64).div_ceil(page_size);
    page.set_overflow(u32::try_from(pages - 1).map_err(|e| e.to_string())?);
    page.bytes.truncate(usize::try_from(pages * page_size).map_err(|e| e.to_string())?);
    Ok(())
}

fn abandon(call: &mut Call) -> Result<(), Exit> {
    let output = OutputDb::new(call, "freelist abandon")?;

    let abandon = || {
        let raw = output.pages()?;
        for meta_id in 0..2 {
            let failed = |operation: &str, reason: String| {
                format!(
                    "clearFreelist on meta page {meta_id} failed: {operation} {meta_id} failed: \
                     {reason}"
                )
            };

            let mut page = raw.page(meta_id).map_err(|reason| failed("ReadPage", reason))?;
            let mut meta = Meta::from_page(&page.bytes).ok_or("EOF")?;
            meta.freelist = NO_FREELIST;
            meta.checksum = meta.compute_checksum();
            meta.write_to(&mut page.bytes);

            output.write_page(&raw, &page).map_err(|reason| failed("WritePage", reason))?;
        }
        output.sync()
    };
    abandon().map_err(failed("abandon-freelist"))?;

    print([
        "The freelist was abandoned in both meta pages.",
        "It may cause some delay on next startup because bbolt needs to scan the whole db to \
         reconstruct the free list.",
    ])
}

fn rebuild(call: &mut Call) -> Result<(), Exit> {
    let path = source(call)?;
    let failed = |reason: String| Exit::error(format!("[freelist rebuild] {reason}"));
    let raw = RawDb::open_locked(&path, crate::file::lock_timeout(call))?;

    if newer_meta(&raw).map_err(failed)?.has_freelist() {
        return Err(Exit::error(
            "the file already has freelist, please consider to abandon the freelist to forcibly \
             rebuild it",
        ));
    }

    let (meta_id, meta) =
        raw.newest_meta().ok_or_else(|| failed("neither meta page is valid".into()))?;
    let used = raw.reachable_pages().map_err(failed)?;
    if raw.walk_end() < meta.high_water_mark {
        let text = format!(
            "the high-water mark, page {}, is beyond the end of the file: see `surgery meta`",
            meta.high_water_mark
        );
        return Err(Exit::error(text));
    }

    let free: Vec<u64> = (2..meta.high_water_mark).filter(|id| !used.contains(id)).collect();
    let output = OutputDb::new(call, "freelist rebuild")?;
    write_freelist(&output, &meta, meta_id, &free).map_err(failed)?;
    print(["The freelist was successfully rebuilt."])
}

/// Appends the freelist after the last page, then replaces the older meta page with one that points
/// to it.
fn write_freelist(
    output: &OutputDb,
    meta: &Meta,
    meta_id: u64,
    free: &[u64],
) -> Result<(), String> {
    let page_size = u64::from(meta.page_size);
    let list = encode_freelist(meta.high_water_mark, free, page_size)?;
    let pages = list.len() as u64 / page_size;

    // The freelist must be durable before a meta page points to it.
    output.write(meta.high_water_mark * page_size, &list)?;
    output.sync()?;

    let older_meta_id = 1 - meta_id;
    let next_meta = Meta {
        freelist: meta.high_water_mark,
        high_water_mark: meta.high_water_mark + pages,
        txid: meta.txid + 1,
        ..*meta
    }
    .repaired();
    let mut page = vec![0; HEADER + META_BYTES];
    page[..8].copy_from_slice(&older_meta_id.to_le_bytes());
    page[8] = META_FLAG;
    next_meta.write_to(&mut page);

    output.write(older_meta_id * page_size, &page)?;
    output.sync()
}

/// Encodes `free` as the freelist page `id`, padded to whole pages.
fn encode_freelist(id: u64, free: &[u64], page_size: u64) -> Result<Vec<u8>, String> {
    const COUNT_OVERFLOW: usize = 0xffff;

    // A count that does not fit in the page header is stored before the page IDs.
    let long_count = (free.len() >= COUNT_OVERFLOW).then_some(free.len() as u64);
    let header_count = free.len().min(COUNT_OVERFLOW) as u16;
    let numbers: Vec<u8> = long_count.iter().chain(free).flat_map(|id| id.to_le_bytes()).collect();
    let pages = ((HEADER + numbers.len()) as u64).div_ceil(page_size);
    let overflow = u32::try_from(pages - 1).map_err(|e| e.to_string())?;

    // The page header has the page ID, the freelist flag, the count and the overflow.
    let mut list = vec![0; HEADER];
    list[..8].copy_from_slice(&id.to_le_bytes());
    list[8] = FREELIST_FLAG;
    list[10..12].copy_from_slice(&header_count.to_le_bytes());
    list[12..16].copy_from_slice(&overflow.to_le_bytes());

    list.extend(numbers);
    list.resize(usize::try_from(pages * page_size).map_err(|e| e.to_string())?, 0);
    Ok(list)
}

fn validate(call: &mut Call) -> Result<(), Exit> {
    let raw = RawDb::open_unvalidated(&source(call)?)?;

    let mut lines = Vec::new();
    for meta_id in 0..2 {
        let meta = raw
            .meta(meta_id)
            .map_err(|reason| Exit::error(format!("read meta page {meta_id} failed: {reason}")))?;
        lines.push(match meta.validation_error() {
            Some(reason) => format!("WARNING: The meta page {meta_id} isn't valid: {reason}!"),
            None => format!("The meta page {meta_id} is valid!"),
        });
    }

    print(lines)
}

/// Parses the `name:value` pairs of `--fields`.
fn fields(call: &Call) -> Result<Vec<(String, u64)>, Exit> {
    let parse_field = |field: &String| {
        let parts: Vec<&str> = field.split(':').collect();
        let [name, value] = parts.as_slice() else {
            return Err(Exit::error(format!("invalid key-value pair: {field}")));
        };

        if !["pageSize", "root", "freelist", "pgid"].contains(name) {
            return Err(Exit::error(format!(
                "field {} isn't allowed to be updated",
                gocompat::quote(name)
            )));
        }

        let bad = || {
            Exit::error(format!(
                "invalid value {} for field {}",
                gocompat::quote(value),
                gocompat::quote(name)
            ))
        };

        let number = number(value).map_err(|_| bad())?;
        if *name == "pageSize" && u32::try_from(number).is_err() {
            return Err(bad());
        }
        Ok(((*name).to_owned(), number))
    };

    call.parsed.list("fields").iter().map(parse_field).collect()
}

/// Returns `meta` with the values of `--fields`, which [`fields`] has validated.
fn with_fields(mut meta: Meta, fields: &[(String, u64)]) -> Meta {
    for (name, value) in fields {
        match name.as_str() {
            "pageSize" => meta.page_size = *value as u32,
            "root" => {
                meta.root = *value;
                meta.sequence = 0;
            }
            "freelist" => meta.freelist = *value,
            // The only other name is "pgid".
            _ => meta.high_water_mark = *value,
        }
    }
    meta
}

fn update(call: &mut Call) -> Result<(), Exit> {
    let meta_id = call.parsed.uint("meta-page");
    if meta_id > 1 {
        return Err(Exit::error(format!("invalid meta page id: {meta_id}")));
    }
    let fields = fields(call)?;

    let output = OutputDb::new(call, "meta update")?;
    let raw = RawDb::open_unvalidated(&output.source)?;

    // The first meta page is always needed, because its page size locates the second.
    let first = raw
        .meta(0)
        .map_err(|reason| Exit::error(format!("read the first meta page failed: {reason}")))?;
    let old = raw
        .meta(meta_id)
        .map_err(|reason| Exit::error(format!("read meta page {meta_id} failed: {reason}")))?;

    let meta = with_fields(old, &fields).repaired();

    // Overwrite the meta fields, and leave the page header as it is.
    let is_changed = !fields.is_empty() || meta != old;
    if is_changed {
        let offset = meta_id * u64::from(first.page_size);
        let mut page = vec![0; HEADER + META_BYTES];
        meta.write_to(&mut page);

        let written =
            output.write(offset + HEADER as u64, &page[HEADER..]).and_then(|()| output.sync());
        written.map_err(|reason| {
            Exit::error(format!("[meta update] write meta page {meta_id} failed: {reason}"))
        })?;
    }

    let mut lines = Vec::new();
    if meta_id == 1 && first.page_size != meta.page_size {
        lines.push(format!(
            "WARNING: The page size ({}) in the first meta page doesn't match the second meta \
             page ({})",
            first.page_size, meta.page_size
        ));
    }
    lines.push(match is_changed {
        true => format!("The meta page {meta_id} has been updated!"),
        false => "Nothing changed!".into(),
    });
    print(lines)
}
