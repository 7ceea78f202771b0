// The Overview page: health, members, charts and the doctor's findings.
import { call, useAction } from "./api.js";
import { count, duration, plural, size } from "./format.js";
import { html } from "./vendor/libraries.js";
import { Badge, Bar, Card, Chart, Empty, Failure, Table } from "./widgets.js";

const Tile = ({ label, value, tone = "", children }) =>
  html` <section class="card tile" aria-label=${label}>
    <h2>${label}</h2>
    <strong class=${tone}>${value}</strong>
    <div class="muted">${children}</div>
  </section>`;

function Tiles({
  cluster: { members, leader, voters, healthyVoters, alarms, backupAge, findings },
}) {
  const spare = healthyVoters - (Math.floor(voters / 2) + 1);
  const statuses = members.map((member) => member.status).filter(Boolean);
  const [largest] = statuses.toSorted((a, b) => b.size - a.size);
  const quota = largest?.quota > 0 ? largest.quota : undefined;
  const toneOf = (check) =>
    findings.find((finding) => finding.check === check && finding.severity !== "note")?.severity;
  const tolerance = spare >= 0 ? `Can lose ${spare}` : leader || !voters ? "Unknown" : "No quorum";
  const hasBackups = members.some(
    (member) => member.server?.startsWith("oxetcd") && member.hasMetrics,
  );
  return html` <div class="tiles">
    <${Tile} label="Leader" value=${leader ?? "Unknown"} tone=${leader ? "" : "critical"}
      >${largest && `Term ${Math.max(...statuses.map((status) => status.term))}`}<//
    >
    <${Tile}
      label="Fault tolerance"
      value=${tolerance}
      tone=${spare > 0 ? "good" : spare === 0 ? "warning" : "critical"}
      >${voters > 0 && `${healthyVoters} of ${plural(voters, "voter")} healthy`}<//
    >
    <${Tile}
      label="Database"
      value=${largest ? size(largest.size) : "Unknown"}
      tone=${toneOf("quota")}
    >
      ${quota && `${count((100 * largest.size) / quota)}% of ${size(quota)} quota`}
      ${quota && html`<${Bar} solid=${largest.sizeInUse / quota} pale=${(largest.size - largest.sizeInUse) / quota} />`}
    <//>
    <${Tile}
      label="Alarms"
      value=${largest ? alarms.join(", ") || "None" : "Unknown"}
      tone=${alarms.length ? "critical" : largest && "good"}
    />
    ${
      hasBackups &&
      html` <${Tile}
        label="Backup age"
        value=${backupAge === null ? "Off" : backupAge < 1 ? "< 1 s" : duration(backupAge)}
        tone=${toneOf("backup")}
      >
        ${backupAge === null ? "Enable with --backup-url" : "Continuous backup"}
      <//>`
    }
  </div>`;
}

const ROLE_TONES = { leader: "good", unreachable: "critical", "no leader": "warning" };
const MEMBER_COLUMNS = {
  Member: ({ name, id }) => html`<b title=${`ID ${id}`}>${name}</b>`,
  Role: ({ role }) => html`<${Badge} tone=${ROLE_TONES[role]}>${role}<//>`,
  Endpoint: ({ endpoint }) => html`<code>${endpoint}</code>`,
  Server: ({ server }) => server,
  ">Revision": ({ status }) => status?.revision,
  ">Lag (entries)": ({ status }) => status && count(status.lag),
  ">Size": ({ status }) => status && size(status.size),
  ">In use": ({ status }) => status && size(status.sizeInUse),
};

function Findings({ findings }) {
  if (findings.length === 0) return html`<${Empty}>No problems found.<//>`;
  return findings.map(
    ({ severity, member, problem, remedy }) =>
      html` <div class="finding">
        <${Badge} tone=${severity}>${severity}<//>
        <div>
          ${member && html`<b>${`${member}: `}</b>`}${problem}
          <div class="muted">Fix: ${remedy}</div>
        </div>
      </div>`,
  );
}

export function Overview({ cluster, samples }) {
  const doctor = useAction(async () => ({
    ...(await call("doctor")),
    time: new Date().toLocaleTimeString(),
  }));
  const column = (name) => samples.map((sample) => sample[name]);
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
  return html` <${Tiles} cluster=${cluster} />
    <${Card} title="Members"><${Table} rows=${cluster.members} columns=${MEMBER_COLUMNS} /><//>
    <div class="columns">
      <${Card} title="Requests" note="per second, all members"
        >${chart(count, { Reads: column("reads"), Writes: column("writes"), Transactions: column("txns") })}<//
      >
      <${Card} title="Latency" note="p99, slowest member"
        >${chart(duration, { Requests: column("requestP99"), "WAL fsync": column("fsyncP99") })}<//
      >
    </div>
    <${Card} title="Findings" actions=${fullCheck}><${Findings} findings=${cluster.findings} /><//>
    <${Failure} error=${doctor.error} />
    ${doctor.data && html`<${Card} title="Full check" note=${doctor.data.time}><${Findings} findings=${doctor.data.findings} /><//>`}`;
}
