// The Keys page: a tree or search results on the left, and the selected key or prefix on the right.
import { stream, useAge, useCall, usePages, useTask } from "./api.js";
import { Delete, Edit, Export, Import, editableText } from "./dialogs.js";
import { count, parseKey, plural, showKey, size, timeAt } from "./format.js";
import { Hidden, History, Value } from "./value.js";
import { html, useEffect, useState } from "./vendor/libraries.js";
import { Badge, Choice, Empty, Failure, Loaded, More, ReadAt, Table, link } from "./widgets.js";

const EVENTS_MAX = 100;
const SEARCH_MATCHES = 100;

/** One row of the tree. `view` holds what all rows share. */
function Node({ item: { name, keys }, parent, view }) {
  const isPrefix = keys !== undefined;
  const holdsSelection = atob(view.key ?? view.prefix).startsWith(atob(name));
  const [isOpen, setOpen] = useState(holdsSelection);
  useEffect(() => {
    if (holdsSelection && view.key) setOpen(true);
  }, [view.key]);
  const isSelected = isPrefix ? !view.key && view.prefix === name : view.key === name;
  const select = () => {
    setOpen(!isOpen);
    location.hash = view.link(isPrefix ? { prefix: name } : { key: name });
  };
  return html` <li>
    <button
      class="node"
      aria-expanded=${isPrefix ? isOpen : null}
      aria-current=${isSelected}
      title=${showKey(name)}
      onClick=${select}
    >
      <span class="grow">${showKey(name, parent) || showKey(name)}</span>
      ${isPrefix && html`<span class="muted">${count(keys)}</span>`}
    </button>
    ${isPrefix && isOpen && html`<${Branch} prefix=${name} view=${view} />`}
  </li>`;
}

/** Points to the prefix field after a listing was denied, because a role may allow a part of it. */
const PrefixHint = ({ error }) =>
  error?.message.includes("permission denied") &&
  html`<${Empty}
    >If you may read only some keys, enter their prefix in “Limit to a prefix” above.<//
  >`;

function Branch({ prefix, view, isRoot }) {
  const pages = usePages("children", { prefix }, view);
  const parent = atob(prefix).endsWith("/") ? prefix : "";
  return html` ${isRoot && html`<${ReadAt} time=${pages.time} />`}
    <ul>
      ${pages.items.map((item) => html`<${Node} key=${item.name} ...${{ item, parent, view }} />`)}
    </ul>
    <${More} pages=${pages} empty="There are no keys here." />
    <${PrefixHint} error=${pages.error} />`;
}

function Matches({ prefix, text, view }) {
  const pages = usePages(
    "search",
    { prefix, text },
    { minimum: SEARCH_MATCHES, version: view.version },
  );
  return html` <${ReadAt} time=${pages.time} />
    <ul>
      ${pages.items.map((item) => html`<${Node} key=${item.name} ...${{ item, view }} />`)}
    </ul>
    ${
      pages.busy && pages.remaining
        ? html`<${Empty}>${plural(pages.remaining, "key")} left to search…<//>`
        : html`<${More} pages=${pages} empty="No key name contains this text." />`
    }
    <${PrefixHint} error=${pages.error} />
    <${Empty}><a href=${view.link({ key: text })}>Open this exact key</a><//>`;
}

/** Returns a handler that passes the key in a field to `accept`, or shows why it is invalid. */
const withKey =
  (accept) =>
  ({ target }) => {
    try {
      accept(parseKey(target.value));
    } catch (error) {
      target.setCustomValidity(error.message);
      target.reportValidity();
      target.addEventListener("input", () => target.setCustomValidity(""), { once: true });
    }
  };

/** Moves the focus through the tree, and opens and closes prefixes. */
function onTreeKey(event) {
  const { target, currentTarget, key } = event;
  const rows = [...currentTarget.querySelectorAll("[type=search], .tree button")];
  if (target.matches("input") && key !== "ArrowDown") return;
  const [index, expanded] = [rows.indexOf(target), target.getAttribute("aria-expanded")];
  const parent = target.closest("ul")?.closest("li")?.firstElementChild;
  const move = {
    ArrowDown: () => rows[index + 1]?.focus(),
    ArrowUp: () => rows[index - 1]?.focus(),
    ArrowRight: () => expanded === "false" && target.click(),
    ArrowLeft: () => (expanded === "true" ? target.click() : parent?.focus()),
    Home: () => rows[1].focus(),
    End: () => rows.at(-1).focus(),
  }[key];
  if (!move) return;
  event.preventDefault();
  move();
}

function Watch({ name, isPrefix, view }) {
  const [{ events, total, time }, setFeed] = useState({ events: [] });
  const [isOn, setOn] = useState(!isPrefix);
  const [attempt, setAttempt] = useState(0);
  const { error } = useTask(
    async (signal) => {
      if (!isOn) return;
      setFeed({ events: [] });

      let feed = { events: [], total: 0 };
      for await (const batch of stream("watch", { key: name, isPrefix }, signal)) {
        if (batch.error) throw new Error(`The watch ended: ${batch.error}`);
        feed = {
          events: [...batch.events, ...feed.events].slice(0, EVENTS_MAX),
          total: feed.total + batch.count,
          time: Date.now(),
        };
        setFeed(feed);
      }
    },
    [isOn, attempt],
  );
  // A deleted key links to its last revision.
  const target = ({ key, revision, isDelete }) =>
    view.link({ key, revision: BigInt(revision) - BigInt(isDelete) });
  const columns = {
    Event: ({ isDelete }) =>
      html`<${Badge} tone=${isDelete ? "critical" : "good"}>${isDelete ? "delete" : "put"}<//>`,
    Key: (event) => html`<a class="key" href=${target(event)}>${showKey(event.key)}</a>`,
    ">Revision": (event) => event.revision,
    ">Size": (event) => (event.isDelete ? null : size(event.size)),
  };

  const { isOld } = useAge(time);
  let failure = error;
  if (!error && isOn && isOld)
    failure = new Error(
      `The watch has not responded since ${timeAt(time)}. Changes may be missing.`,
    );

  const status = total === undefined ? "Connecting…" : `Watching: ${plural(total, "event")}`;
  return html` <div class="toolbar">
      <span class="muted grow">${isOn && !failure && status}</span>
      <button onClick=${() => setOn(!isOn)}>${isOn ? "Stop watching" : "Watch changes"}</button>
    </div>
    <${Failure} error=${failure} retry=${() => setAttempt(attempt + 1)} />
    <${Table}
      rows=${events}
      columns=${columns}
      empty=${isOn ? !failure && "Changes appear here as they happen." : "Select a key to see its value, or watch the changes under this prefix."}
    />`;
}

function KeyPanel({ name, revision, view }) {
  const [tab, setTab] = useState("Value");
  const [reveal, setReveal] = useState(false);
  const current = useCall("get", { key: name, revision, reveal }, [view.version, tab]);
  const kv = current.data?.kv;
  const onReveal = () => setReveal(true);
  const isEditable = kv && editableText(kv.value) !== undefined;
  const facts = kv && {
    Size: size(kv.size),
    Version: kv.version,
    "Create revision": kv.createRevision,
    "Mod revision": kv.modRevision,
    Lease: kv.lease ?? "None",
  };
  const content = ({ kv, revision }) => {
    if (tab === "History") {
      const linkTo = (revision) => view.link({ key: name, revision });
      return html`<${History} ...${{ name, revision, reveal, onReveal, linkTo }} />`;
    }
    if (!kv) {
      const history = html`<button onClick=${() => setTab("History")}>Show its history</button>`;
      return html`<${Empty}>This key does not exist.${history}<//>`;
    }
    return kv.value === null
      ? html`<${Hidden} onReveal=${onReveal} />`
      : html`<${Value} value=${kv.value} />`;
  };
  return html` <header>
      <h2 class="key grow">${showKey(name)}</h2>
      <${ReadAt} time=${current.time} />
      ${reveal && html`<button onClick=${() => setReveal(false)}>Hide</button>`}
      ${
        kv &&
        view.writable &&
        !revision &&
        html` <button
            disabled=${!isEditable}
            title=${isEditable ? null : "Only visible text without control characters or mixed line endings can be edited"}
            onClick=${() => view.open(Edit, { kv, reveal })}
          >
            Edit
          </button>
          <button onClick=${() => view.open(Delete, { kv })}>Delete</button>`
      }
    </header>
    ${revision && html`<div class="notice"><span>This is revision ${revision}.</span><a href=${view.link({ key: name })}>Show the latest</a></div>`}
    <div class="toolbar facts">
      <dl class="grow">
        ${Object.entries(facts ?? {}).map(
          ([term, value]) =>
            html`<div>
              <dt>${term}</dt>
              <dd>${value}</dd>
            </div>`,
        )}
      </dl>
      <${Choice}
        label="View"
        options=${["Value", "History", "Watch"]}
        value=${tab}
        onChange=${setTab}
      />
    </div>
    ${tab === "Watch" ? html`<${Watch} name=${name} isPrefix=${false} view=${view} />` : html`<${Loaded} from=${current}>${content}<//>`}`;
}

const PrefixPanel = ({ prefix, view }) =>
  html` <header>
      <h2 class=${prefix ? "key grow" : "grow"}>${showKey(prefix) || "All keys"}</h2>
      <button onClick=${() => view.open(Export, { prefix })}>Export</button>
    </header>
    <${Watch} name=${prefix} isPrefix view=${view} />`;

export function Keys({
  cluster: { writable },
  parameters: { root = "", prefix = root, key, revision },
}) {
  const [version, setVersion] = useState(0);
  const [search, setSearch] = useState("");
  const [dialog, setDialog] = useState();
  const refresh = () => setVersion((version) => version + 1);
  const view = {
    key,
    prefix,
    version,
    writable,
    link: (selection) => link("keys", { ...(root && { root }), ...selection }),
    open: (Form, props) => setDialog({ Form, props }),
  };
  const onClose = () => {
    setDialog();
    refresh();
  };
  const onChange = (key) => {
    onClose();
    location.hash = view.link({ key });
  };
  const setRoot = (root) => (location.hash = link("keys", { root }));
  const searchAgain = withKey((text) => {
    setSearch(text);
    refresh();
  });
  const directory = key ? btoa(atob(key).slice(0, atob(key).lastIndexOf("/") + 1)) : prefix;
  return html` <div class="browser">
      <section class="card" aria-label="Key tree">
        <header>
          <a class="grow" href=${link("keys")}>All keys</a>
          ${
            writable &&
            html` <button
                aria-keyshortcuts="n"
                onClick=${() => view.open(Edit, { prefix: directory })}
              >
                New key
              </button>
              <button onClick=${() => view.open(Import)}>Import</button>`
          }
          <button aria-keyshortcuts="r" onClick=${refresh}>Refresh</button>
        </header>
        <div class="finder" onKeyDown=${onTreeKey}>
          <input
            key=${root}
            aria-label="Prefix"
            placeholder="Limit to a prefix"
            defaultValue=${showKey(root)}
            onChange=${withKey(setRoot)}
          />
          <input
            type="search"
            aria-label="Search"
            aria-keyshortcuts="/"
            placeholder="Search key names, then press Enter"
            onChange=${withKey(setSearch)}
            onKeyDown=${(event) => event.key === "Enter" && searchAgain(event)}
            onInput=${({ target }) => target.value || setSearch("")}
          />
          <div class="tree">
            ${search ? html`<${Matches} prefix=${root} text=${search} view=${view} />` : html`<${Branch} isRoot prefix=${root} view=${view} />`}
          </div>
        </div>
      </section>
      <section class="card" aria-label="Selection">
        ${
          key
            ? html`<${KeyPanel} key=${`${key} ${revision}`} name=${key} ...${{ revision, view }} />`
            : html`<${PrefixPanel} key=${prefix} ...${{ prefix, view }} />`
        }
      </section>
    </div>
    ${dialog && html`<${dialog.Form} ...${{ ...dialog.props, onChange, onClose }} />`}`;
}
