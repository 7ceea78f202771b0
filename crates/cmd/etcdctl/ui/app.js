// The page frame: navigation, theme, keyboard shortcuts, and the periodic cluster sample.
import { Access, Leases } from "./access.js";
import { call, takeToken, useAge } from "./api.js";
import { Clients } from "./clients.js";
import { EventLog } from "./events.js";
import { ago, plural, timeAt } from "./format.js";
import { Keys } from "./keys.js";
import { Overview } from "./overview.js";
import { Usage } from "./usage.js";
import {
  html,
  render,
  useEffect,
  useErrorBoundary,
  useLayoutEffect,
  useState,
} from "./vendor/libraries.js";
import { Badge, Empty, Failure } from "./widgets.js";

const SAMPLE_INTERVAL_MS = 2000;
const CHART_SECONDS = 300;
const UNKNOWN_AVAILABILITY = {
  text: "It is unknown whether clients can read and write.",
  tone: "warning",
};
const PAGES = {
  overview: ["Overview", Overview],
  keys: ["Keys", Keys],
  usage: ["Usage", Usage],
  leases: ["Leases", Leases],
  access: ["Users and roles", Access],
  events: ["Events", EventLog],
  clients: ["Clients", Clients],
};

/** Adds `ms` to the ages in a sample, so that its events keep their times while it gets old. */
const withAge = (cluster, ms) => ({
  ...cluster,
  events: cluster.events.map((event) => ({ ...event, ageMs: event.ageMs + ms })),
  members: cluster.members.map((member) => ({
    ...member,
    downMs: member.downMs === null ? null : member.downMs + ms,
  })),
});

/**
 * Samples the cluster while the tab is visible. `isLive` says whether samples still arrive, and
 * `knownAt` is when a member last reported its state.
 */
function useCluster() {
  const [state, setState] = useState({ samples: [] });
  const poll = async () => {
    try {
      if (document.hidden) return;
      const cluster = await call("overview");
      const receivedAt = Date.now();
      const time = receivedAt / 1000;
      const recent = (sample) => sample.time > time - CHART_SECONDS;
      setState(({ samples }) => ({
        cluster,
        receivedAt,
        samples: [...samples.filter(recent), { time, ...cluster.load }],
      }));
    } catch (error) {
      // A sample without values leaves a gap in the charts.
      setState((old) => ({
        ...old,
        error,
        samples: old.error ? old.samples : [...old.samples, { time: Date.now() / 1000 }],
      }));
    } finally {
      setTimeout(poll, SAMPLE_INTERVAL_MS);
    }
  };
  useEffect(() => void poll(), []);

  const { cluster, receivedAt, error } = state;
  const { ageMs, isOld } = useAge(receivedAt);
  if (!cluster) return state;
  return {
    ...state,
    cluster: withAge(cluster, ageMs + cluster.sampleAgeMs),
    isLive: !error && !isOld,
    knownAt: receivedAt - (cluster.lastKnown?.ageMs ?? 0),
  };
}

function useRoute() {
  const [hash, setHash] = useState(location.hash);
  useLayoutEffect(() => {
    addEventListener("hashchange", () => {
      takeToken();
      setHash(location.hash);
    });
  }, []);
  const [page, query] = hash.slice(2).split("?");
  return [
    Object.hasOwn(PAGES, page) ? page : "overview",
    Object.fromEntries(new URLSearchParams(query)),
  ];
}

function toggleTheme() {
  const { dataset } = document.documentElement;
  const isDark = dataset.theme
    ? dataset.theme === "dark"
    : matchMedia("(prefers-color-scheme: dark)").matches;
  localStorage.setItem("theme", (dataset.theme = isDark ? "light" : "dark"));
}

function onShortcut(event) {
  if (
    event.ctrlKey ||
    event.metaKey ||
    event.altKey ||
    event.target.matches("input") ||
    document.querySelector("dialog[open]")
  )
    return;
  const target = document.querySelector(`[aria-keyshortcuts="${CSS.escape(event.key)}"]`);
  if (!target) return;
  event.preventDefault();
  target.focus();
  target.click();
}

function Boundary({ children }) {
  const [error, reset] = useErrorBoundary();
  useEffect(() => addEventListener("hashchange", reset, { once: true }), [error]);
  return error ? html`<${Failure} error=${error} retry=${reset} />` : children;
}

/** Shows whether keys can be changed, which depends on both `--write` and the cluster. */
function Mode({ cluster: { writable, alarms, leader, isStale, lastKnown } }) {
  if (!writable) return html`<${Badge}>Read-only console<//>`;
  if (!leader || isStale || lastKnown || alarms.includes("CORRUPT"))
    return html`<${Badge} tone="critical">Writes unavailable<//>`;
  if (alarms.includes("NOSPACE")) return html`<${Badge} tone="critical">Deletes only<//>`;
  return html`<${Badge} tone="warning">Editing enabled<//>`;
}

/** Says whether clients can read and write. Outside the overview, it shows only trouble. */
function Availability({ cluster: { availability, findings, isStale }, isLive, isOverview }) {
  const { text, tone } = isLive ? availability : UNKNOWN_AVAILABILITY;
  if (isOverview) return html`<p class="notice availability ${tone}" role="status">${text}</p>`;

  const critical = findings.filter((finding) => finding.severity === "critical");
  const isTrouble = tone === "critical" || isStale || critical.length > 0;
  if (!isLive || !isTrouble) return null;

  const sentences = [text];
  if (isStale) sentences.push("The data shown here may be out of date.");
  if (critical.length > 0)
    sentences.push(`The cluster has ${plural(critical.length, "critical problem")}.`);
  return html`<div class="notice critical" role="alert">
    <span>${sentences.join(" ")}</span><a href="#/overview">See the cause and the fix</a>
  </div>`;
}

const NotLive = ({ knownAt }) =>
  html`<div class="notice warning pinned" role="status">
    ${`Not live. The last known state is from ${timeAt(knownAt)}, ${ago(Date.now() - knownAt)}.`}
  </div>`;

function App() {
  const { cluster, samples, error, isLive, knownAt } = useCluster();
  const isOld = cluster && (!isLive || Boolean(cluster.lastKnown));
  const [page, parameters] = useRoute();
  const [title, Page] = PAGES[page];
  document.title = `${title} · oxetcd console`;
  const pages = Object.keys(PAGES).filter((name) => name !== "usage" || cluster?.usage);
  const tab = (name, n) =>
    html` <a
      href="#/${name}"
      aria-current=${name === page ? "page" : null}
      aria-keyshortcuts=${n + 1}
      >${PAGES[name][0]}<kbd aria-hidden="true">${n + 1}</kbd></a
    >`;
  return html` <aside>
      <div class="brand"><img src="icon.svg" alt="" />oxetcd</div>
      <nav>${pages.map(tab)}</nav>
      <button onClick=${toggleTheme} aria-keyshortcuts="t">
        Switch theme<kbd aria-hidden="true">t</kbd>
      </button>
    </aside>
    <main class=${isOld ? "stale" : ""}>
      <header>
        <h1 class="grow">${title}</h1>
        ${cluster?.id && html`<span class="muted">Cluster ${cluster.id}</span>`}
        ${cluster && html`<span class="muted time">Updated ${timeAt(knownAt)}</span>`}
        ${isLive && html`<${Mode} cluster=${cluster} />`}
      </header>
      ${cluster && html`<${Availability} ...${{ cluster, isLive }} isOverview=${page === "overview"} />`}
      ${isOld && html`<${NotLive} knownAt=${knownAt} />`}
      <${Failure} error=${error} />
      ${
        cluster
          ? html`<${Boundary} key=${page}><${Page} ...${{ cluster, samples, parameters }} /><//>`
          : !error && html`<${Empty}>Connecting to the cluster…<//>`
      }
    </main>`;
}

takeToken();
document.documentElement.dataset.theme = localStorage.getItem("theme") ?? "";
addEventListener("keydown", onShortcut);
render(html`<${App} />`, document.getElementById("app"));
