// The dialogs that edit, delete, import and export keys.
import { call, useAction, useTask } from "./api.js";
import {
  count,
  fromText,
  parseKey,
  plural,
  showKey,
  showStart,
  toBytes,
  toText,
} from "./format.js";
import { Diff } from "./value.js";
import { html, useEffect, useState } from "./vendor/libraries.js";
import { Dialog, Failure, Table } from "./widgets.js";

/** An import batch stays well below etcd's default limits of 128 operations and 1.5 MiB. */
const [BATCH_KEYS, BATCH_BYTES] = [64, 1 << 20];
/** Number of keys that a list in a dialog shows at first. */
const PREVIEW_KEYS = 100;
/** Fields in the output of `etcdctl get -w json` that an import cannot restore. */
const IGNORED_FIELDS = ["create_revision", "mod_revision", "version", "lease"];

const LINE_ENDINGS = { LF: "\n", CRLF: "\r\n" };

/** Returns "LF", "CRLF" or "other", or `undefined` if `text` has no line break. */
function lineEndingOf(text) {
  const endings = [...new Set(text.match(/\r\n?|\n/g))];
  if (endings.length === 0) return undefined;

  const isOnly = (name) => endings.length === 1 && endings[0] === LINE_ENDINGS[name];
  return Object.keys(LINE_ENDINGS).find(isOnly) ?? "other";
}

/** Returns the value as text, or `undefined` if a text field could not preserve its bytes. */
export function editableText(value) {
  const text = value === null ? undefined : toText(toBytes(value));
  if (text === undefined || lineEndingOf(text) === "other") return undefined;
  return /[\0-\x08\x0b\x0c\x0e-\x1f]/.test(text) ? undefined : text;
}

/** Returns a signal that aborts when the dialog closes. */
function useCloseSignal() {
  const [abort] = useState(() => new AbortController());
  useEffect(() => () => abort.abort(), []);
  return abort.signal;
}

/** Edits `kv`, or creates a key under `prefix` if there is none. */
export function Edit({ kv, prefix, reveal, onChange, onClose }) {
  // After a conflict, `base` is the other client's version, which saving again replaces.
  const [base, setBase] = useState(kv);
  const [isDirty, setDirty] = useState(false);
  const shownKey = showKey(kv?.key ?? prefix);
  const text = kv ? editableText(kv.value) : "";

  // A text field turns every line break into LF, so the form keeps the line ending separately.
  const [ending, setEnding] = useState(lineEndingOf(text) ?? "LF");
  const [pastedEnding, setPastedEnding] = useState();
  const onInsert = ({ target: field, clipboardData, dataTransfer }) => {
    const inserted = lineEndingOf((clipboardData ?? dataTransfer).getData("text/plain"));
    if (!inserted) return;

    const { value, selectionStart, selectionEnd } = field;
    const kept = clipboardData ? value.slice(0, selectionStart) + value.slice(selectionEnd) : value;
    if (inserted !== "other" && !kept.includes("\n")) setEnding(inserted);
    setPastedEnding(inserted);
  };

  const save = useAction(async ({ target: { elements } }) => {
    const key = kv?.key ?? (elements.escapes.checked ? parseKey : fromText)(elements.key.value);
    const fields = {
      key,
      value: fromText(elements.value.value.replaceAll("\n", LINE_ENDINGS[ending])),
      modRevision: base?.modRevision ?? "0",
    };
    await call("put", fields).catch(async (error) => {
      // A deleted key is not created again, because it would lose its lease.
      if (kv && error.status === 409) setBase((await call("get", { key, reveal })).kv ?? kv);
      throw error;
    });
    onChange(key);
  });
  return html` <${Dialog}
    title=${kv ? "Edit key" : "New key"}
    submit=${base === kv ? "Save" : "Save anyway"}
    action=${save}
    isDirty=${isDirty}
    onClose=${onClose}
  >
    <label
      >Key<input
        name="key"
        required
        disabled=${Boolean(kv)}
        defaultValue=${shownKey}
        onInput=${() => setDirty(true)}
    /></label>
    ${
      !kv &&
      html`<label class="check"
        ><input type="checkbox" name="escapes" defaultChecked=${shownKey.includes("\\")} />
        ${"Read \\xNN in the key as a byte"}</label
      >`
    }
    <label
      >Value<textarea
        name="value"
        rows="12"
        spellcheck=${false}
        defaultValue=${text}
        onInput=${() => setDirty(true)}
        onPaste=${onInsert}
        onDrop=${onInsert}
      />
    </label>
    <label class="check"
      ><input
        type="checkbox"
        checked=${ending === "CRLF"}
        onChange=${({ target }) => {
          setEnding(target.checked ? "CRLF" : "LF");
          setDirty(true);
        }}
      />End lines with CRLF</label
    >
    ${
      pastedEnding &&
      pastedEnding !== ending &&
      html`<div class="notice warning" role="alert">
        ${`The pasted text had other line endings. Every line will be stored with ${ending}.`}
      </div>`
    }
    ${
      base !== kv &&
      base?.value != null &&
      html`<div>
        <h3>The other client's change</h3>
        <${Diff} before=${kv.value} after=${base.value} />
      </div>`
    }
  <//>`;
}

export function Delete({ kv: { key, modRevision }, onChange, onClose }) {
  const remove = useAction(async () => {
    await call("delete", { key, modRevision });
    onChange(key);
  });
  return html`<${Dialog}
    title="Delete this key?"
    submit="Delete"
    action=${remove}
    onClose=${onClose}
    ><p class="key">${showKey(key)}</p><//
  >`;
}

/** A table that starts with the first rows of a list that may be long. */
function LongTable({ rows, columns }) {
  const [shown, setShown] = useState(PREVIEW_KEYS);
  return html`<${Table} rows=${rows.slice(0, shown)} columns=${columns} />
    ${shown < rows.length && html`<button type="button" class="more" onClick=${() => setShown(2 * shown)}>${`Show more (${count(rows.length - shown)} left)`}</button>`}`;
}

const keyCell = (key) => html`<span class="key">${showKey(key)}</span>`;

export function Export({ prefix, onClose }) {
  const signal = useCloseSignal();
  const [omitted, setOmitted] = useState([]);
  const download = useAction(async ({ target: { elements } }) => {
    const [parts, reveal] = [[], elements.reveal.checked];
    const hidden = [];
    let [page, saved] = [{}, 0];
    setOmitted([]);
    do {
      page = await call(
        "export",
        { prefix, reveal, from: page.next, revision: page.revision },
        signal,
      );
      const visible = page.items.filter((kv) => kv.value !== null);
      hidden.push(...page.items.filter((kv) => kv.value === null).map((kv) => kv.key));
      parts.push(
        new Blob(
          visible.map(
            ({ key, value }) => `${saved++ ? "," : ""}\n${JSON.stringify({ key, value })}`,
          ),
        ),
      );
    } while (page.next);
    const file = new Blob([`{"header":{"revision":${page.revision}},"kvs":[`, ...parts, "\n]}\n"]);
    const href = URL.createObjectURL(file);
    Object.assign(document.createElement("a"), {
      href,
      download: `etcd-${page.revision}.json`,
    }).click();
    URL.revokeObjectURL(href);

    setOmitted(hidden);
    const leftOut = ` Left out ${plural(hidden.length, "key")} that may hold a secret.`;
    return `Exported ${plural(saved, "key")}.${hidden.length > 0 ? leftOut : ""}`;
  });
  return html` <${Dialog} title="Export keys" submit="Export" action=${download} onClose=${onClose}>
    <p>
      ${`Saves ${prefix ? `the keys under ${showKey(prefix)}` : "all keys"} at one revision, without leases or history. Secrets are only guessed from common words, so the file may contain some in any case. Check it before you share it.`}
    </p>
    <label class="check"
      ><input type="checkbox" name="reveal" />Include values that look like secrets</label
    >
    ${
      omitted.length > 0 &&
      html`<section class="preview" aria-label="Left out">
        <${LongTable} rows=${omitted} columns=${{ "Left out": keyCell }} />
      </section>`
    }
  <//>`;
}

/** Returns whether `text` is padded base64 and nothing else. `atob` alone accepts most words. */
function isBase64(text) {
  try {
    return btoa(atob(text)) === text;
  } catch {
    return false;
  }
}

/** Validates a whole export, and returns its keys and values. */
function parseExport(text) {
  const { kvs, more } = JSON.parse(text) ?? {};
  if (!Array.isArray(kvs))
    throw new Error('It must have the form {"kvs": [{"key": BASE64, "value": BASE64}]}.');
  if (more) throw new Error("It is incomplete; save it without --limit.");

  const pairs = new Map();
  for (const [index, kv] of kvs.entries()) {
    // etcdctl leaves out an empty value.
    const { key, value = "", ...others } = kv ?? {};
    const unknown = Object.keys(others).find((name) => !IGNORED_FIELDS.includes(name));
    const entry = `entry ${index + 1}`;

    if (unknown !== undefined) throw new Error(`The field "${unknown}" of ${entry} is unknown.`);
    if (!key) throw new Error(`The key of ${entry} is missing.`);
    if (!isBase64(key)) throw new Error(`The key of ${entry} is not padded base64.`);
    if (!isBase64(value)) throw new Error(`The value of ${entry} is not padded base64.`);
    if (pairs.has(key)) throw new Error(`The key of ${entry}, ${showKey(key)}, is a duplicate.`);
    pairs.set(key, value);
  }

  if (kvs.length > 0 && !kvs.some((kv) => "value" in kv))
    throw new Error("It has no values; save it without --keys-only.");
  return [...pairs];
}

function batchesOf(pairs) {
  const batches = [];
  let free = 0;
  for (const [key, value] of pairs) {
    if (key.length + value.length > free || batches.at(-1).length === BATCH_KEYS) {
      batches.push([]);
      free = BATCH_BYTES;
    }
    batches.at(-1).push([key, value]);
    free -= key.length + value.length;
  }
  return batches;
}

/** Shows what an import would store, because some plain text is also valid base64. */
function Preview({ pairs }) {
  const columns = {
    Key: ([key]) => keyCell(key),
    Value: ([, value]) => html`<span class="key">${showStart(value)}</span>`,
  };
  return html`<section class="preview" aria-label="Preview">
    <p>
      ${`The file has ${plural(pairs.length, "key")}. Check that they are decoded as you expect.`}
    </p>
    <${LongTable} rows=${pairs} columns=${columns} />
  </section>`;
}

export function Import({ onClose }) {
  const signal = useCloseSignal();
  const [{ file, id }, setSelection] = useState({ id: 0 });
  const select = ({ target }) => setSelection({ file: target.files[0], id: id + 1 });
  const parsed = useTask(async () => file && parseExport(await file.text()), [id]);

  // Stopping lets the batch in flight finish, because otherwise its outcome would be unknown.
  const [control] = useState({ isStopped: false });
  const [progress, setProgress] = useState(0);

  const upload = useAction(async ({ target: { elements } }) => {
    const overwrite = elements.overwrite.checked;
    let [written, sent] = [0, 0];
    const result = () =>
      `Imported ${plural(written, "key")}.${sent > written ? ` Skipped ${plural(sent - written, "existing key")}.` : ""}`;

    control.isStopped = false;
    for (const pairs of batchesOf(parsed.data)) {
      const first = showKey(pairs[0][0]);
      if (control.isStopped) {
        const rest = plural(parsed.data.length - sent, "key");
        throw new Error(
          `You stopped the import. ${result()} Not imported: ${rest}, from ${first} on.`,
        );
      }

      setProgress(sent);
      const response = await call("import", { pairs, overwrite }, signal).catch((error) => {
        throw new Error(
          `The import stopped at ${first}, after writing ${plural(written, "key")}: ${error.message}`,
        );
      });
      [written, sent] = [written + response.written, sent + pairs.length];
    }
    return result();
  });
  return html` <${Dialog}
    title="Import keys"
    submit="Import"
    action=${upload}
    disabled=${!parsed.data}
    onStop=${() => (control.isStopped = true)}
    onClose=${onClose}
  >
    <p>
      Reads an export, or the output of etcdctl get -w json. Both have keys and values in base64.
      Keys keep their full names. The import is not atomic.
    </p>
    <label>File<input type="file" name="file" disabled=${upload.busy} onChange=${select} /></label>
    <${Failure}
      error=${parsed.error && { message: `Cannot import this file. ${parsed.error.message}` }}
    />
    ${parsed.data && html`<${Preview} pairs=${parsed.data} />`}
    <label class="check"
      ><input type="checkbox" name="overwrite" />Overwrite existing keys, and detach their
      leases</label
    >
    ${
      upload.busy &&
      html`<div class="notice" role="status">
        ${`Importing: ${count(progress)} of ${plural(parsed.data.length, "key")} done`}
      </div>`
    }
  <//>`;
}
