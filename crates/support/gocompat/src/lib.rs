//! Go's text formats (`strconv`, `time`, `flag`, `net/url`, `encoding/json`, `encoding/csv`). Our
//! programs accept what Go accepts and print Go's texts and errors, because operators' scripts
//! contain such values and match on them.

mod duration;
pub mod flag;
mod member_url;
mod number;
mod procs;
mod proxy;
mod text;
mod url;
pub mod urls_map;

pub use duration::{clamp, format_duration, format_nanoseconds, parse_duration};
pub use member_url::{MemberUrl, Scheme};
pub use number::{NumberError, NumberErrorKind, parse_bool, parse_int, parse_uint};
pub use procs::max_procs;
pub use proxy::Proxies;
pub use text::{
    format_bytes, format_os_error, hex_escape, is_printable, is_printable_text, json_string,
    log_string, quote, quote_all, split_csv, unquote,
};
pub use url::{Url, escape_host, join_host_port, resolvable, split_host_port, without_zone};
