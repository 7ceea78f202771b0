// The Events page: the events that the members have seen, also before the console was opened.
import { ago, timeBefore } from "./format.js";
import { html, useState } from "./vendor/libraries.js";
import { Badge, Card, Choice, Table } from "./widgets.js";

const KINDS = ["all", "election", "membership", "availability", "alarm", "backup", "automatic"];

const BOUND_NOTE = "No member that reports this event saw it happen, so it may be much older.";

const COLUMNS = {
  Time: ({ ageMs, isLowerBound }) =>
    html`<span class="time" title=${isLowerBound ? BOUND_NOTE : null}
      >${`${isLowerBound ? "before " : ""}${timeBefore(ageMs)} `}
      <span class="muted">${`${isLowerBound ? "over " : ""}${ago(ageMs)}`}</span></span
    >`,
  Kind: ({ kind, isFault }) => html`<${Badge} tone=${isFault ? "critical" : ""}>${kind}<//>`,
  Event: ({ text }) => text,
  "Seen by": ({ seenBy }) => seenBy.join(", "),
};

export const Events = ({ events, empty }) =>
  html`<${Table} rows=${events} columns=${COLUMNS} empty=${empty} />`;

export function EventLog({ cluster }) {
  const [kind, setKind] = useState("all");
  const events = cluster.events.filter((event) => kind === "all" || event.kind === kind);

  const empty = cluster.events.length
    ? "There are no events of this kind."
    : "The event log needs a reachable oxetcd member and, with authentication, the root role.";
  const filter = html`<${Choice}
    label="Kind"
    options=${KINDS}
    value=${kind}
    onChange=${setKind}
  />`;

  return html`<${Card} title="Events" note="since each member started" actions=${filter}>
    <${Events} events=${events} empty=${empty} />
  <//>`;
}
