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
/** Number of keys that the preview of an import shows at first. */
const PREVIEW_KEYS = 100;
/** Fields in the output of `etcdctl get -w json` that an import cannot restore. */
const IGNORED_FIELDS = ["create_revision", "mod_revision", "version", "lease"];

/** Returns the value as text, or `undefined` if a text field could not preserve its bytes. */
export function editableText(value) {
  const text = value === null ? undefined : toText(toBytes(value));
  return /[\0-\x08\x0b-\x1f]/.test(text) ? undefined : text;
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
  const save = useAction(async ({ target: { elements } }) => {
    const key = kv?.key ?? parseKey(elements.key.value);
    const fields = {
      key,
      value: fromText(elements.value.value),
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
    onClose=${onClose}
  >
    <label
      >Key<input
        name="key"
        required
        disabled=${Boolean(kv)}
        defaultValue=${showKey(kv?.key ?? prefix)}
    /></label>
    <label
      >Value<textarea
        name="value"
        rows="12"
        spellcheck=${false}
        defaultValue=${kv ? editableText(kv.value) : ""}
      />
    </label>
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

export function Export({ prefix, onClose }) {
  const signal = useCloseSignal();
  const download = useAction(async ({ target: { elements } }) => {
    const [parts, reveal] = [[], elements.reveal.checked];
    let [page, saved, hidden] = [{}, 0, 0];
    do {
      page = await call(
        "export",
        { prefix, reveal, from: page.next, revision: page.revision },
        signal,
      );
      const visible = page.items.filter((kv) => kv.value !== null);
      hidden += page.items.length - visible.length;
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
    return `Exported ${plural(saved, "key")}.${hidden ? ` Left out ${plural(hidden, "secret")}.` : ""}`;
  });
  return html` <${Dialog} title="Export keys" submit="Export" action=${download} onClose=${onClose}>
    <p>
      ${`Saves ${prefix ? `the keys under ${showKey(prefix)}` : "all keys"} at one revision, without leases or history. Secrets are recognized by common words, so check the file before you share it.`}
    </p>
    <label class="check"><input type="checkbox" name="reveal" />Include secrets</label>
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
  const [shown, setShown] = useState(PREVIEW_KEYS);
  const columns = {
    Key: ([key]) => html`<span class="key">${showKey(key)}</span>`,
    Value: ([, value]) => html`<span class="key">${showStart(value)}</span>`,
  };
  return html`<section class="preview" aria-label="Preview">
    <p>
      ${`The file has ${plural(pairs.length, "key")}. Check that they are decoded as you expect.`}
    </p>
    <${Table} rows=${pairs.slice(0, shown)} columns=${columns} />
    ${shown < pairs.length && html`<button type="button" class="more" onClick=${() => setShown(2 * shown)}>${`Show more (${count(pairs.length - shown)} left)`}</button>`}
  </section>`;
}

export function Import({ onClose }) {
  const signal = useCloseSignal();
  const [{ file, id }, setSelection] = useState({ id: 0 });
  const select = ({ target }) => setSelection({ file: target.files[0], id: id + 1 });
  const parsed = useTask(async () => file && parseExport(await file.text()), [id]);

  const upload = useAction(async ({ target: { elements } }) => {
    const overwrite = elements.overwrite.checked;
    let [written, sent] = [0, 0];
    for (const pairs of batchesOf(parsed.data)) {
      const response = await call("import", { pairs, overwrite }, signal).catch((error) => {
        throw new Error(
          `The import stopped at ${showKey(pairs[0][0])}, after writing ${plural(written, "key")}: ${error.message}`,
        );
      });
      [written, sent] = [written + response.written, sent + pairs.length];
    }
    return `Imported ${plural(written, "key")}.${sent > written ? ` Skipped ${plural(sent - written, "existing key")}.` : ""}`;
  });
  return html` <${Dialog}
    title="Import keys"
    submit="Import"
    action=${upload}
    disabled=${!parsed.data}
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
  <//>`;
}
