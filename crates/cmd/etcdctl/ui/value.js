// Shows a value as YAML, JSON, text or hex, and the differences between its revisions.
import { loadJson, usePages, useTask } from "./api.js";
import { hexDump, size, toBytes, toText } from "./format.js";
import { decodeKubernetes, isKubernetes } from "./kubernetes.js";
import { html, parseYaml, structuredPatch, toYaml, useMemo, useState } from "./vendor/libraries.js";
import { Choice, Empty, Loaded, More } from "./widgets.js";

/** Longer texts are neither converted to or from YAML nor highlighted, to keep the page responsive. */
const RICH_MAX = 200_000;
/** Deeper JSON is not indented further, because the output would grow quadratically. */
const INDENT_MAX = 24;
const DIFF_TIMEOUT_MS = 300;
let schema;

function attempt(parse) {
  try {
    return parse();
  } catch {
    return undefined;
  }
}

/** Indents valid JSON. Parsing and printing it would round large numbers and reorder keys. */
function indentJson(text) {
  let depth = 0;
  const newline = (change) => `\n${"  ".repeat(Math.min(INDENT_MAX, (depth += change)))}`;
  return text.replace(/"[^"\\]*(?:\\.[^"\\]*)*"|\{\}|\[\]|[{}[\],:]|\s+/g, (token) => {
    if (token === "{" || token === "[") return token + newline(1);
    if (token === "}" || token === "]") return newline(-1) + token;
    return token === "," ? token + newline(0) : token === ":" ? ": " : token.trim();
  });
}

/** Returns a note about the value's format, and a function for each view of it, best first. */
async function describe(value) {
  const bytes = toBytes(value);
  const [text, Hex] = [toText(bytes), () => hexDump(bytes)];
  const yaml = (object) => toYaml(object, { lineWidth: 0, compat: "yaml-1.1" });
  if (isKubernetes(bytes)) {
    schema ??= await loadJson("vendor/kubernetes.json");
    try {
      const object = decodeKubernetes(schema, bytes);
      // Like kubectl, the YAML view omits the field ownership records.
      const brief = { ...object, metadata: { ...object.metadata, managedFields: undefined } };
      const views = { YAML: () => yaml(brief), JSON: () => JSON.stringify(object, null, 2), Hex };
      return { note: `Kubernetes ${object.kind}, decoded from protobuf`, views };
    } catch (error) {
      return { note: `Cannot decode this Kubernetes object: ${error.message}`, views: { Hex } };
    }
  }
  if (atob(value).startsWith("k8s:enc:"))
    return { note: "Encrypted by Kubernetes", views: { Hex } };
  if (text === undefined || /[\0-\x08\x0e-\x1f]/.test(text))
    return { note: "Binary data", views: { Hex } };
  const Text = () => text;
  // Aliases are rejected, because a few of them can expand exponentially.
  const options = { intAsBigInt: true, maxAliasCount: 0, uniqueKeys: false, logLevel: "error" };
  const object = text.length < RICH_MAX && attempt(() => parseYaml(text, options));
  if (attempt(() => JSON.parse(text)) instanceof Object) {
    return {
      views: {
        JSON: () => indentJson(text),
        ...(object && { YAML: () => yaml(object) }),
        Text,
        Hex,
      },
    };
  }
  if (!(object instanceof Object)) return { views: { Text, Hex } };
  const exact = (key, value) =>
    typeof value === "bigint" ? (JSON.rawJSON ?? String)(value) : value;
  return { views: { YAML: Text, JSON: () => JSON.stringify(object, exact, 2), Hex } };
}

function Code({ view, print }) {
  return useMemo(() => {
    const text = attempt(print) ?? `This value cannot be shown as ${view}.`;
    const isRich = (view === "JSON" || view === "YAML") && text.length < RICH_MAX;
    // The odd parts are the names of fields, with their indentation.
    const parts = isRich ? text.split(/^( *(?:- )?(?:"[^"\n]*"|[\w./-]+))(?=:\s)/m) : [text];
    return html`<pre tabindex="0">
${parts.map((part, n) => (n % 2 ? html`<span class="field">${part}</span>` : part))}</pre>`;
  }, [print]);
}

export function Value({ value }) {
  const described = useTask(() => describe(value), [value]);
  const [chosen, choose] = useState();
  if (value === "") return html`<${Empty}>The value is empty.<//>`;
  const show = ({ note, views }) => {
    const view = views[chosen] ? chosen : Object.keys(views)[0];
    return html` <div class="toolbar">
        <span class="muted grow">${note}</span>
        <${Choice} label="Format" options=${Object.keys(views)} value=${view} onChange=${choose} />
      </div>
      <${Code} view=${view} print=${views[view]} />`;
  };
  return html`<${Loaded} from=${described}>${show}<//>`;
}

export function Diff({ before, after }) {
  const text = async (value) => {
    const [view] = Object.values((await describe(value)).views);
    return value && view().replace(/\n?$/, "\n");
  };
  const diff = useTask(async () => {
    const options = { context: 3, timeout: DIFF_TIMEOUT_MS };
    return structuredPatch("", "", await text(before), await text(after), "", "", options) ?? {};
  }, [before, after]);
  const line = (line) =>
    html`<div class=${{ "+": "added", "-": "removed" }[line[0]]}>${line}</div>`;
  const show = ({ hunks }) => {
    if (before === after) return html`<${Empty}>The value did not change.<//>`;
    if (!hunks)
      return html`<${Empty}>There are too many changes to list. This is the new value:<//
        ><${Value} value=${after} />`;
    if (hunks.length === 0) return html`<${Empty}>Only whitespace or managed fields changed.<//>`;
    return hunks.map((hunk) => html`<pre class="diff">${hunk.lines.map(line)}</pre>`);
  };
  return html`<${Loaded} from=${diff}>${show}<//>`;
}

export const Hidden = ({ onReveal }) =>
  html` <${Empty}>This value may be a secret.<button onClick=${onReveal}>Reveal</button><//>`;

export function History({ name, revision, reveal, onReveal, linkTo }) {
  const pages = usePages("history", { key: name, revision, reveal });
  const entry = (kv, n) => {
    if (kv.isDelete)
      return html`<article key=${n}>
        <h3>Revision ${kv.modRevision}<span class="critical">deleted</span></h3>
      </article>`;

    // The last value of a deleted key is shown in full, so that it can be put back.
    const isLastValue = pages.items[n - 1]?.isDelete;
    const before = isLastValue ? undefined : pages.items[n + 1]?.value;
    let content = html`<${Diff} before=${before} after=${kv.value} />`;
    if (before === undefined) content = html`<${Value} value=${kv.value} />`;
    if (before === null || kv.value === null) content = html`<${Hidden} onReveal=${onReveal} />`;
    return html` <article key=${n}>
      <h3>
        Revision ${kv.modRevision}<span class="muted"
          >${kv.version === "1" ? "created" : `version ${kv.version}`}, ${size(kv.size)}</span
        ><a href=${linkTo(kv.modRevision)} aria-label=${`Open revision ${kv.modRevision}`}>Open</a>
      </h3>
      ${content}
    </article>`;
  };
  const empty = pages.absentSince
    ? `This key has not existed since revision ${pages.absentSince}.`
    : "There is no history.";

  let end = html`<${More} pages=${pages} empty=${empty} />`;
  if (pages.items.at(-1)?.version === "1" && pages.next && !pages.busy && !pages.error) {
    end = html`<${Empty}
      >The key was created here, but may have existed before.<button onClick=${pages.more}>
        Look further back
      </button><//
    >`;
  }

  let limit;
  if (pages.compacted) limit = "Older revisions have been compacted.";
  else if (pages.absentSince === "1") limit = "This is the whole history.";
  else if (pages.absentSince)
    limit = `Revisions before ${pages.absentSince} are compacted, or too old to search.`;

  return html` ${pages.items.map(entry)} ${end} ${limit && html`<${Empty}>${limit}<//>`}`;
}
