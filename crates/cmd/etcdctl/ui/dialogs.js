// The dialogs that edit, delete, import and export keys.
import { call, useAction } from "./api.js";
import { fromText, parseKey, plural, showKey, toBytes, toText } from "./format.js";
import { Diff } from "./value.js";
import { html, useEffect, useState } from "./vendor/libraries.js";
import { Dialog } from "./widgets.js";

/** An import batch stays well below etcd's default limits of 128 operations and 1.5 MiB. */
const [BATCH_KEYS, BATCH_BYTES] = [64, 1 << 20];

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

/** Validates a whole export, and splits it into batches. */
function batchesOf(text) {
  const batches = [];
  let dump;
  try {
    dump = JSON.parse(text);
    const canonical = (base64) => btoa(atob(base64.trim()));
    const pairs = new Map(
      dump.kvs.map(({ key, value = "" }) => [canonical(key), canonical(value)]),
    );
    if (pairs.has("")) throw new Error("empty key");
    let free = 0;
    for (const [key, value] of pairs) {
      if (key.length + value.length > free || batches.at(-1).length === BATCH_KEYS) {
        batches.push([]);
        free = BATCH_BYTES;
      }
      batches.at(-1).push([key, value]);
      free -= key.length + value.length;
    }
  } catch {
    throw new Error(
      'Nothing was imported. The file must have the form {"kvs": [{"key": BASE64, "value": BASE64}]}.',
    );
  }
  if (dump.more)
    throw new Error("Nothing was imported. The file is incomplete; save it without --limit.");
  if (batches.length > 0 && !dump.kvs.some((kv) => "value" in kv))
    throw new Error("Nothing was imported. The file has no values; save it without --keys-only.");
  return batches;
}

export function Import({ onClose }) {
  const signal = useCloseSignal();
  const upload = useAction(async ({ target: { elements } }) => {
    const overwrite = elements.overwrite.checked;
    let [written, sent] = [0, 0];
    for (const pairs of batchesOf(await elements.file.files[0].text())) {
      const response = await call("import", { pairs, overwrite }, signal).catch((error) => {
        throw new Error(
          `The import stopped at ${showKey(pairs[0][0])}, after writing ${plural(written, "key")}: ${error.message}`,
        );
      });
      [written, sent] = [written + response.written, sent + pairs.length];
    }
    return `Imported ${plural(written, "key")}.${sent > written ? ` Skipped ${plural(sent - written, "existing key")}.` : ""}`;
  });
  return html` <${Dialog} title="Import keys" submit="Import" action=${upload} onClose=${onClose}>
    <p>
      Reads an export, or the output of etcdctl get -w json. Keys keep their full names. The import
      is not atomic.
    </p>
    <label>File<input type="file" name="file" required /></label>
    <label class="check"
      ><input type="checkbox" name="overwrite" />Overwrite existing keys, and detach their
      leases</label
    >
  <//>`;
}
