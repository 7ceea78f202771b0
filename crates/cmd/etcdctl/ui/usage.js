// The Usage page, which shows the reports of the oxetcdpb.Usage service.
import { useCall } from "./api.js";
import { count, duration, fromText, plural, showKey, size } from "./format.js";
import { html } from "./vendor/libraries.js";
import {
  Badge,
  Bar,
  Card,
  Empty,
  Failure,
  KeyLink,
  Loaded,
  ReadAt,
  Table,
  link,
} from "./widgets.js";

const isPrefix = (name) => atob(name).endsWith("/");

/** Adds a row without a key for what `children` leave of `total`, since only the largest are sent. */
function withOthers({ total, children }) {
  const rest = (field) => children.reduce((left, child) => left - child[field], total[field]);
  const others = { keys: rest("keys"), bytes: rest("bytes"), historyBytes: rest("historyBytes") };
  return Object.values(others).some((amount) => amount > 0) ? [...children, others] : children;
}

function Storage({ prefix }) {
  const sizes = useCall("sizes", { prefix });
  const total = sizes.data?.total;
  const stored = total?.bytes + total?.historyBytes;
  const parent = btoa(
    atob(prefix)
      .replace(/[^/]*\/?$/, "")
      .replace(/^\/$/, ""),
  );
  const columns = {
    Name: ({ key }) => {
      if (key === undefined) return html`<span class="muted">All others</span>`;
      return isPrefix(key) && key !== prefix
        ? html`<a class="key" href=${link("usage", { prefix: key })}>${showKey(key)}</a>`
        : html`<${KeyLink} name=${key} />`;
    },
    Share: (row) => html`<${Bar} solid=${row.bytes / stored} pale=${row.historyBytes / stored} />`,
    ">Keys": (row) => count(row.keys),
    ">Current": (row) => size(row.bytes),
    ">History": (row) => size(row.historyBytes),
  };
  const actions = html` ${prefix && html`<a href=${link("usage", { prefix: parent })}>Up one level</a>`}
    <${ReadAt} time=${sizes.time} />
    <button onClick=${sizes.reload}>Refresh</button>`;
  return html` <${Card}
    title="Storage by prefix"
    note=${total && `${plural(total.keys, "key")}, ${size(stored)} with history`}
    actions=${actions}
  >
    <${Loaded} from=${sizes}
      >${(data) => html`<${Table} rows=${withOthers(data)} columns=${columns} empty="There are no keys." />`}<//
    >
  <//>`;
}

const amount = ({ resource }, value) => (resource.includes("bytes") ? size(value) : count(value));
const LIMITS = {
  Limit: (row) => row.limit,
  Subject: (row) => html`<span class="key">${showKey(fromText(row.subject)) || "All keys"}</span>`,
  Resource: (row) => row.resource,
  Share: (row) => html`<${Bar} solid=${row.used / row.max} />`,
  ">Used": (row) => amount(row, row.used),
  ">Maximum": (row) => amount(row, row.max),
  Mode: (row) => row.mode,
  ">Exceeded": ({ exceeded }) =>
    exceeded > 0 ? html`<${Badge} tone="warning">${plural(exceeded, "request")}<//>` : null,
};

const Limits = ({ rows }) =>
  rows.length > 0 && html`<${Card} title="Limits"><${Table} rows=${rows} columns=${LIMITS} /><//>`;

const TRAFFIC = {
  ">Requests/s": (row) => count(row.requestsPerSecond),
  ">Received/s": (row) => size(row.receivedBytesPerSecond),
  ">Sent/s": (row) => size(row.sentBytesPerSecond),
};
const CLIENTS = {
  Client: ({ key }) => html`<span class="key">${showKey(key)}</span>`,
  ...TRAFFIC,
};
const PREFIXES = {
  Prefix: ({ key }) => html`<${KeyLink} name=${key} isPrefix=${isPrefix(key)} />`,
  ...TRAFFIC,
};
const WATCHERS = {
  Client: (row) => row.client,
  Member: (row) => row.member,
  Key: (row) => html`<span class="key">${showKey(row.key)}</span>`,
  State: (row) => (row.isBlocked ? "Waiting for the client to read" : "Catching up"),
  ">Watchers": (row) => count(row.watchers),
  ">Revisions behind": (row) => count(row.revisionsBehind),
};
const SLOW = {
  Client: (row) => row.client,
  Member: (row) => row.member,
  Method: (row) => row.method,
  Request: (row) => html`<span class="key">${row.request}</span>`,
  ">Response": (row) => size(row.sentBytes),
  ">Duration": (row) => duration(row.durationMs / 1000),
  ">Age": (row) => duration(Math.round(row.ageMs / 1000)),
};

export function Usage({ cluster: { usage }, parameters: { prefix = "" } }) {
  if (!usage) return html`<${Empty}>Usage reports need a reachable oxetcd member.<//>`;
  if (usage.error) return html`<${Failure} error=${{ message: usage.error }} />`;
  const idle = "No requests yet. Members count traffic only while a console is open.";
  return html` ${usage.missing.length > 0 && html`<div class="notice">Traffic is not available from ${usage.missing.join(", ")}.</div>`}
    <div class="limited">
      <${Limits} rows=${usage.limits} />
      <${Storage} prefix=${prefix} />
      <div class="columns">
        <${Card} title="Busiest clients" note="without this console's polls"
          ><${Table} rows=${usage.busiestClients} columns=${CLIENTS} empty=${idle}
        /><//>
        <${Card} title="Busiest prefixes"
          ><${Table} rows=${usage.busiestPrefixes} columns=${PREFIXES} empty=${idle}
        /><//>
      </div>
      <${Card} title="Lagging watchers"
        ><${Table}
          rows=${usage.laggingWatchers}
          columns=${WATCHERS}
          empty="All watchers are up to date."
      /><//>
      <${Card} title="Slow requests"
        ><${Table}
          rows=${usage.slowRequests}
          columns=${SLOW}
          empty="No request has exceeded --warning-unary-request-duration."
      /><//>
    </div>`;
}
