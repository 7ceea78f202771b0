// The Clients page, which shows what `etcdctl clients` lists.
import { ago, count, duration, fromText, showKey } from "./format.js";
import { html } from "./vendor/libraries.js";
import { Badge, Card, Empty, Table } from "./widgets.js";

/** Maximum number of rows in a table, which is drawn again for every sample. */
const ROWS_MAX = 200;
const HOUR_MS = 3_600_000;
/** Number of characters that are shown of an issuer's key ID, which make four bytes. */
const KEY_ID_CHARS = 11;

/** Shows a text that a client has chosen, with escapes for invisible characters. */
const text = (value) => (value ? html`<span class="key">${showKey(fromText(value))}</span>` : null);

function address({ host, ports = [] }) {
  if (!host) return "Unix socket";
  if (ports.length !== 1) return host;
  return `${host.includes(":") ? `[${host}]` : host}:${ports[0]}`;
}

function issuer({ certificate }) {
  if (!certificate) return null;
  const { issuer, issuerKeyId } = certificate;
  return html`${text(issuer)}
    <div class="muted" title=${issuerKeyId}>${issuerKeyId.slice(0, KEY_ID_CHARS)}</div>`;
}

function expiry({ certificate, validity, expiresInSeconds: seconds }) {
  if (!certificate) return null;
  const when = seconds < 0 ? ago(-seconds * 1000) : `in ${duration(seconds)}`;
  const isUrgent = validity === "expiring" || validity === "expired";
  return html`<span title=${certificate.notAfter}
    >${isUrgent ? html`<${Badge} tone="warning">${when}<//>` : when}</span
  >`;
}

function reconnect({ reconnect, reason, validity }) {
  if (reconnect !== "refused") return reconnect;
  const toneOfExpiry = reason === "expired" ? { outlived: "", expired: "warning" }[validity] : null;
  const tone = toneOfExpiry ?? "critical";
  return html`<${Badge} tone=${tone}>${`refused: ${reason}`}<//>`;
}

const CLIENT = { Member: (row) => row.member, Address: address };
const NAMES = {
  User: (row) => text(row.user),
  Certificate: ({ certificate }) => certificate && (text(certificate.name) ?? "(unnamed)"),
  Issuer: issuer,
};
const CONNECTED = {
  ...CLIENT,
  ...NAMES,
  Expires: expiry,
  Reconnect: reconnect,
  ">Connections": (row) => count(row.connections),
  ">Watchers": (row) => count(row.watchers),
};
const REJECTED = {
  ...CLIENT,
  ...NAMES,
  Reason: ({ reason, error }) =>
    html`${reason}
      <div class="muted">${showKey(fromText(error))}</div>`,
  ">Attempts": (row) => count(row.attempts),
  ">Latest": (row) => ago(row.ageMs),
};

function List({ title, note, rows, columns, empty }) {
  const hidden = rows.length - ROWS_MAX;
  return html`<${Card} title=${title} note=${note}>
    <${Table} rows=${rows.slice(0, ROWS_MAX)} columns=${columns} empty=${empty} />
    ${hidden > 0 && html`<${Empty}>${`etcdctl clients lists ${count(hidden)} more.`}<//>`}
  <//>`;
}

export function Clients({ cluster: { clients: report } }) {
  const { members, clients, rejections } = report;
  // Any host can overflow the rejections, which says nothing about the connections.
  const gaps = report.gaps.filter((gap) => gap.list !== "rejections");
  const overflows = report.gaps
    .filter((gap) => gap.list === "rejections")
    .map((gap) => `; ${gap.problem}`);
  const notice = html`<div class="notice warning" role="status">
    ${`The lists are incomplete: ${gaps.map((gap) => gap.problem).join(". ")}.`}
  </div>`;
  if (members.length === 0) return notice;

  const names = members.map((member) => member.name).join(", ");
  const starts = members
    .filter((member) => member.rejectionsWindowMs < HOUR_MS)
    .map((member) => `; ${member.name} started ${ago(member.rejectionsWindowMs)}`);
  return html`${gaps.length > 0 && notice}
    <${List}
      title="Connected"
      note=${`to ${names}, including this console`}
      rows=${clients}
      columns=${CONNECTED}
      empty=${`No client is connected to ${names}.`}
    />
    <${List}
      title="Rejected"
      note=${`in the last hour${starts.join("")}${overflows.join("")}`}
      rows=${rejections}
      columns=${REJECTED}
      empty=${`No client was rejected by ${names}.`}
    />`;
}
