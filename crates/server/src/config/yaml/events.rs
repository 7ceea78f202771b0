//! A safe interface to libyaml's event parser, which also detects and decodes the encoding.

#![expect(unsafe_code, reason = "libyaml has only C's interface")]

use libyaml_rs as sys;
use std::ffi::CStr;
use std::marker::PhantomData;
use std::mem::MaybeUninit;

/// A step through a YAML file. `anchor` is the name by which later aliases refer to the node.
#[derive(Debug, PartialEq, Eq)]
pub enum Event {
    Scalar {
        anchor: Option<String>,
        scalar: Scalar,
    },
    SequenceStart {
        anchor: Option<String>,
    },
    MappingStart {
        anchor: Option<String>,
    },
    Alias(String),
    /// The end of a sequence, a mapping or the file.
    End,
}

/// A scalar whose type is not yet resolved.
#[derive(Debug, PartialEq, Eq)]
pub struct Scalar {
    pub text: String,
    pub tag: Option<String>,
    /// Whether it has no quotes, and is no block.
    pub is_plain: bool,
}

/// The events of a file. The boundaries of documents are left out.
pub struct Events<'a> {
    /// Initialized, and boxed because the parser points to itself.
    parser: *mut sys::yaml_parser_t,
    input: PhantomData<&'a [u8]>,
    /// Number of documents that have begun.
    documents: usize,
    has_end_marker: bool,
}

impl<'a> Events<'a> {
    pub fn new(input: &'a [u8]) -> Events<'a> {
        let parser = Box::into_raw(Box::<sys::yaml_parser_t>::new_uninit()).cast();

        // SAFETY: `parser` is a writable allocation of the right type, which never moves. `input`
        // outlives it, because `Events` has its lifetime.
        unsafe {
            assert!(sys::yaml_parser_initialize(parser).ok, "failed to allocate a YAML parser");
            sys::yaml_parser_set_input_string(parser, input.as_ptr(), input.len() as u64);
        }
        Events { parser, input: PhantomData, documents: 0, has_end_marker: false }
    }

    /// Returns whether a line with `---` or `...` has ended the first document.
    pub fn has_passed_marker(&self) -> bool {
        self.documents > 1 || self.has_end_marker
    }

    /// Returns the next event.
    ///
    /// # Errors
    /// Returns libyaml's message in Go's form, such as `line 2: did not find expected key`.
    pub fn next(&mut self) -> Result<Event, String> {
        loop {
            let mut event = MaybeUninit::uninit();

            // SAFETY: the parser is initialized. A successful call initializes the event, which is
            // deleted once, after its strings have been copied.
            let converted = unsafe {
                if !sys::yaml_parser_parse(self.parser, event.as_mut_ptr()).ok {
                    return Err(self.problem());
                }
                let parsed: &sys::yaml_event_t = event.assume_init_ref();
                self.documents += usize::from(parsed.type_ == sys::YAML_DOCUMENT_START_EVENT);
                self.has_end_marker |= parsed.type_ == sys::YAML_DOCUMENT_END_EVENT
                    && !parsed.data.document_end.implicit;
                let converted = convert(parsed);
                sys::yaml_event_delete(event.as_mut_ptr());
                converted
            };

            if let Some(event) = converted {
                return Ok(event);
            }
        }
    }

    fn problem(&self) -> String {
        // SAFETY: the parser is initialized, and its problem is null or a static C string.
        let (problem, line) = unsafe {
            let parser = &*self.parser;
            (string(parser.problem.cast()).unwrap_or_default(), parser.problem_mark.line)
        };

        if line == 0 { problem } else { format!("line {}: {problem}", line + 1) }
    }
}

impl Drop for Events<'_> {
    fn drop(&mut self) {
        // SAFETY: `new` has allocated and initialized the parser, and nothing uses it after this.
        unsafe {
            sys::yaml_parser_delete(self.parser);
            let _freed = Box::from_raw(self.parser.cast::<MaybeUninit<sys::yaml_parser_t>>());
        }
    }
}

/// Copies an event. Returns `None` for the start of the file and the boundaries of documents.
///
/// # Safety
/// The parser has produced `event`, and it has not been deleted.
unsafe fn convert(event: &sys::yaml_event_t) -> Option<Event> {
    // SAFETY: the event's type selects the field of the union. Anchors and tags are null or C
    // strings, and a scalar's value has `length` bytes.
    unsafe {
        Some(match event.type_ {
            sys::YAML_STREAM_START_EVENT
            | sys::YAML_DOCUMENT_START_EVENT
            | sys::YAML_DOCUMENT_END_EVENT => return None,
            sys::YAML_SCALAR_EVENT => {
                let data = event.data.scalar;
                let bytes = std::slice::from_raw_parts(data.value, data.length as usize);
                let scalar = Scalar {
                    text: String::from_utf8_lossy(bytes).into_owned(),
                    tag: string(data.tag),
                    is_plain: data.style == sys::YAML_PLAIN_SCALAR_STYLE,
                };
                Event::Scalar { anchor: string(data.anchor), scalar }
            }
            sys::YAML_SEQUENCE_START_EVENT => {
                Event::SequenceStart { anchor: string(event.data.sequence_start.anchor) }
            }
            sys::YAML_MAPPING_START_EVENT => {
                Event::MappingStart { anchor: string(event.data.mapping_start.anchor) }
            }
            sys::YAML_ALIAS_EVENT => Event::Alias(string(event.data.alias.anchor)?),
            _ => Event::End,
        })
    }
}

/// Copies a string.
///
/// # Safety
/// `pointer` is null, or points to a NUL-terminated string.
unsafe fn string(pointer: *const u8) -> Option<String> {
    // SAFETY: the caller guarantees it.
    (!pointer.is_null()).then(|| unsafe { CStr::from_ptr(pointer.cast()) }.to_string_lossy().into())
}
