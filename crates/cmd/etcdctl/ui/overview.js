// The Overview page: problems and their fixes first, then health, members, charts and events.
import { call, useAction } from "./api.js";
import { Events } from "./events.js";
import { count, duration, plural, size, timeBefore } from "./format.js";
import { html } from "./vendor/libraries.js";
import { Badge, Bar, Card, Chart, Command, Empty, Failure, Table } from "./widgets.js";

const RECENT_EVENTS = 5;

const isProblem = (finding) => finding.severity !== "note";

const Tile = ({ label, value, tone = "", children }) =>
  html` <section class="card tile" aria-label=${label}>
    <h2>${label}</h2>
    <strong class=${tone}>${value}</strong>
    <div class="muted">${children}</div>
  </section>`;

function Tolerance({ cluster: { leader, voters, healthyVoters, members } }) {
  const hasStall = members.some((member) => member.isStalled);
  const spare = healthyVoters - (Math.floor(voters / 2) + 1);

  let value = `Can lose ${spare}`;
  let tone = spare > 0 ? "good" : "warning";
  if (spare < 0 && (!leader || hasStall) && voters > 0) {
    value = "No quorum";
    tone = "critical";
  } else if (spare < 0) {
    value = "Unknown";
  }

  const health = `${healthyVoters} of ${plural(voters, "voter")} healthy`;
  const detail = voters > 0 && (leader ? health : "No reachable member has a leader");
  return html`<${Tile} label="Fault tolerance" value=${value} tone=${tone}>${detail}<//>`;
}

/** Shows the bytes that count against the quota, as the fullest member counts them. */
function Database({ quota, statuses, tone }) {
  if (!quota) {
    const sizes = statuses.map((status) => status.size);
    const value = sizes.length ? size(Math.max(...sizes)) : "Unknown";
    return html`<${Tile} label="Database" value=${value} />`;
  }

  return html`<${Tile} label="Database" value=${size(quota.used)} tone=${tone}>
    ${`${quota.percent}% of ${size(quota.max)} quota`}
    <${Bar} solid=${quota.used / quota.max} />
  <//>`;
}

function Backup({ backup: { state, age = 0 }, tone }) {
  const [value, detail] = {
    off: ["Off", "Enable with --backup-url"],
    conflict: ["Conflict", "Another cluster uses the URL"],
    missing: ["No backup", "No restore point is known"],
    restorable: [age < 1 ? "< 1 s" : duration(age), "Continuous backup"],
  }[state];
  return html`<${Tile} label="Backup age" value=${value} tone=${tone}>${detail}<//>`;
}

function Tiles({ cluster }) {
  const { members, leader, alarms, quota, backup, findings } = cluster;
  const statuses = members.map((member) => member.status).filter(Boolean);
  const isKnown = statuses.length > 0;
  const absent = isKnown ? "None" : "Unknown";

  const toneOf = (check) => findings.filter(isProblem).find((f) => f.check === check)?.severity;
  const quotaTone = alarms.includes("NOSPACE") ? "critical" : toneOf("quota");
  const alarmTone = alarms.length ? "critical" : "good";

  return html` <div class="tiles">
    <${Tile} label="Leader" value=${leader ?? absent} tone=${leader ? "" : "critical"}
      >${isKnown && `Term ${Math.max(...statuses.map((status) => status.term))}`}<//
    >
    <${Tolerance} cluster=${cluster} />
    <${Database} quota=${quota} statuses=${statuses} tone=${quotaTone} />
    <${Tile} label="Alarms" value=${alarms.join(", ") || absent} tone=${isKnown ? alarmTone : ""} />
    ${backup && html`<${Backup} backup=${backup} tone=${toneOf("backup")} />`}
  </div>`;
}

const ROLE_TONES = {
  leader: "good",
  down: "critical",
  unreachable: "critical",
  "no leader": "warning",
};
const MEMBER_COLUMNS = {
  Member: ({ name, id }) => html`<b title=${`ID ${id}`}>${name}</b>`,
  Role: ({ role, condition, downMs, isDownLonger, isStalled }) =>
    html`<${Badge} tone=${isStalled ? "critical" : ROLE_TONES[role]}>${condition}<//
      >${downMs !== null && html`<span class="muted">${` since ${isDownLonger ? "before " : ""}${timeBefore(downMs)}`}</span>`}`,
  Endpoint: ({ endpoint, isRelayed }) =>
    html`<code>${endpoint}</code>${isRelayed && html`<span class="muted"> (relayed)</span>`}`,
  Server: ({ server }) => server,
  ">Revision": ({ status }) => status?.revision,
  ">Lag (entries)": ({ status }) => status && count(status.lag),
  ">File": ({ status }) => status && size(status.size),
  ">In use": ({ status }) => status && size(status.sizeInUse),
};

/** Shows `remedy` with its `commands`, which are substrings of it in order, as code. */
function Remedy({ remedy, commands }) {
  const parts = [];
  let rest = remedy;
  for (const command of commands) {
    const start = rest.indexOf(command);
    if (start < 0) continue;

    parts.push(rest.slice(0, start), html`<${Command} key=${command} text=${command} />`);
    // A command has a line of its own, which replaces the punctuation after it.
    rest = rest.slice(start + command.length).replace(/^[\s,;.]+/, "");
  }
  return html`<div class="muted">Fix: ${parts}${rest}</div>`;
}

function Findings({ findings }) {
  return findings.map(
    ({ severity, member, problem, remedy, commands }) =>
      html` <div class="finding">
        <${Badge} tone=${severity}>${severity}<//>
        <div>
          ${member && html`<b>${`${member}: `}</b>`}${problem}
          <${Remedy} remedy=${remedy} commands=${commands} />
        </div>
      </div>`,
  );
}

/** Runs the full check, and keeps the findings that the overview does not show by itself. */
async function runFullCheck() {
  const { findings, ...coverage } = await call("doctor");
  const { findings: live } = await call("overview");

  const isNew = ({ check, member }) => !live.some((f) => f.check === check && f.member === member);
  return {
    ...coverage,
    findings: findings.filter(isNew),
    problems: findings.filter(isProblem).length,
    time: new Date().toLocaleTimeString(),
  };
}

/** Returns sentences that say what a full check has covered and found. */
function describeCheck({ hasStatus, groups, unhashed, problems, findings }) {
  if (!hasStatus) return "The check could not run, because no member returned its status.";

  // Only the members of one group have comparable hashes.
  const compared = groups.filter((group) => group.length > 1).map((group) => group.join(", "));
  const sentences = [];
  if (compared.length === 0) sentences.push("No data was compared.");
  else sentences.push(`Compared the data of ${compared.join(", and separately of ")}.`);
  if (groups.length > 1) {
    const sides = groups.map((group) => group.join(", ")).join(" with ");
    sentences.push(`Could not compare ${sides}, because their compactions differ.`);
  }
  if (unhashed.length > 0) sentences.push(`Did not read the data of ${unhashed.join(", ")}.`);

  const known = problems - findings.filter(isProblem).length;
  sentences.push(`Found ${problems > 0 ? plural(problems, "problem") : "no problems"}.`);
  if (known > 0) sentences.push(`The overview already showed ${count(known)}.`);
  return sentences.join(" ");
}

function FullCheck(check) {
  return html`<${Card} title="Full check" note=${check.time}>
    <${Empty}>${describeCheck(check)}<//>
    <${Findings} findings=${check.findings} />
  <//>`;
}

export function Overview({ cluster, samples }) {
  const doctor = useAction(runFullCheck);
  const column = (name) => samples.map((sample) => sample[name] ?? null);
  const chart = (format, series) =>
    cluster.members.some((member) => member.hasMetrics)
      ? html`<${Chart} times=${column("time")} ...${{ format, series }} />`
      : html`<${Empty}>Charts need /metrics on the members' client URLs.<//>`;
  const fullCheck = html`<button
    onClick=${doctor.run}
    disabled=${doctor.busy}
    title="Also compares the members' data, which reads each database in full"
  >
    ${doctor.busy ? "Checking…" : "Run full check"}
  </button>`;

  const problems = cluster.findings.filter(isProblem);
  const notes = cluster.findings.filter((finding) => !isProblem(finding));
  const events = cluster.events.slice(0, RECENT_EVENTS);

  const problemCard = html`<${Card} title="Problems"><${Findings} findings=${problems} /><//>`;
  const eventCard = html`<${Card}
    title="Recent events"
    actions=${html`<a href="#/events">All events</a>`}
  >
    <${Events} events=${events} />
  <//>`;

  return html` ${problems.length > 0 && problemCard}
    <${Failure} error=${doctor.error} />
    ${doctor.data && html`<${FullCheck} ...${doctor.data} />`}
    <${Tiles} cluster=${cluster} />
    <${Card} title="Members" actions=${fullCheck}
      ><${Table} rows=${cluster.members} columns=${MEMBER_COLUMNS}
    /><//>
    <div class="columns">
      <${Card} title="Requests" note="per second, all members"
        >${chart(count, { Reads: column("reads"), Writes: column("writes"), Transactions: column("txns"), Failed: column("failed") })}<//
      >
      <${Card} title="Latency" note="average, slowest member"
        >${chart(duration, { Requests: column("requestLatency"), "WAL fsync": column("syncLatency") })}<//
      >
    </div>
    ${events.length > 0 && eventCard}
    ${notes.length > 0 && html`<${Card} title="Notes"><${Findings} findings=${notes} /><//>`}`;
}
