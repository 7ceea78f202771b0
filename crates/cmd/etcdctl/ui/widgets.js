// Components that several pages use. Preact inserts all data as text, never as HTML.
import { showKey, timeAt } from "./format.js";
import { html, uPlot, useLayoutEffect, useRef, useState } from "./vendor/libraries.js";

export const link = (page, parameters) => `#/${page}?${new URLSearchParams(parameters)}`;

export const KeyLink = ({ name, isPrefix }) =>
  html`<a class="key" href=${link("keys", isPrefix ? { prefix: name } : { key: name })}
    >${showKey(name)}</a
  >`;

export const Badge = ({ tone = "", children }) =>
  html`<span class="badge ${tone}">${children}</span>`;

export const Empty = ({ children }) => html`<p class="empty">${children}</p>`;

/** Shows the time of data that does not refresh by itself. */
export const ReadAt = ({ time }) =>
  time && html`<span class="muted time">Read at ${timeAt(time)}</span>`;

/** A shell command with a button that copies it. */
export function Command({ text }) {
  const code = useRef();
  const [result, setResult] = useState();
  const copy = async () => {
    try {
      await navigator.clipboard.writeText(text);
      setResult("Copied");
    } catch {
      // The clipboard API needs a secure context and a permission. Copying a selection does not.
      getSelection().selectAllChildren(code.current);
      setResult(document.execCommand("copy") ? "Copied" : "Press Ctrl-C");
    }
  };

  return html`<div class="command">
    <code ref=${code}>${text}</code>
    <button onClick=${copy} onBlur=${() => setResult()}>${result ?? "Copy"}</button>
  </div>`;
}

export const Failure = ({ error, retry }) =>
  error &&
  html`<div class="notice critical" role="alert">
    <span>${error.message}</span>${retry && html`<button onClick=${retry}>Try again</button>`}
  </div>`;

/** Shows the progress or the error of `useCall`, or passes its data to the child function. */
export function Loaded({ from: { data, error, reload }, children }) {
  if (error) return html`<${Failure} error=${error} retry=${reload} />`;
  return data ? children(data) : html`<${Empty}>Loading…<//>`;
}

/** Shows the state at the end of a `usePages` list. */
export function More({ pages: { items, next, busy, error, more }, empty }) {
  if (busy) return html`<${Empty}>Loading…<//>`;
  if (error) return html`<${Failure} error=${error} retry=${more} />`;
  if (next) return html`<button class="more" onClick=${more}>Show more</button>`;
  return items.length === 0 && html`<${Empty}>${empty}<//>`;
}

export const Card = ({ title, note, actions, children }) =>
  html` <section class="card" aria-label=${title}>
    <header>
      <h2>${title}</h2>
      <span class="muted grow">${note}</span>${actions}
    </header>
    ${children}
  </section>`;

/** `columns` maps each heading to a function of the row. A leading `>` aligns a column right. */
export function Table({ rows, columns, empty }) {
  if (rows.length === 0) return empty && html`<${Empty}>${empty}<//>`;
  const entries = Object.entries(columns);
  const align = (heading) => (heading.startsWith(">") ? "number" : "");
  const label = (heading) => heading.replace(">", "");
  const head = entries.map(([heading]) => html`<th class=${align(heading)}>${label(heading)}</th>`);
  const cells = (row) =>
    entries.map(
      ([heading, cell]) =>
        html`<td class=${align(heading)} data-label=${label(heading)}>
          <div>${cell(row) ?? "–"}</div>
        </td>`,
    );
  return html`<div class="scroll">
    <table>
      <thead>
        <tr>
          ${head}
        </tr>
      </thead>
      <tbody>
        ${rows.map(
          (row) =>
            html`<tr>
              ${cells(row)}
            </tr>`,
        )}
      </tbody>
    </table>
  </div>`;
}

/** A bar with a solid part and a pale part after it. Both are fractions of its width. */
export function Bar({ solid, pale = 0 }) {
  const width = (fraction) => ({ width: `${Math.min(1, fraction || 0) * 100}%` });
  return html`<div class="bar">
    <div style=${width(solid)} />
    <div style=${width(pale)} />
  </div>`;
}

export const Choice = ({ label, options, value, onChange }) =>
  html` <div class="choice" role="group" aria-label=${label}>
    ${options.map((option) => html`<button aria-pressed=${option === value} onClick=${() => onChange(option)}>${option}</button>`)}
  </div>`;

/**
 * A modal form. `action` comes from `useAction`. If `isDirty`, Esc asks before it closes the dialog.
 * With `onStop`, the dialog stays open while the action runs, so that it can show the result.
 */
export function Dialog({ title, submit, action, disabled, isDirty, onStop, onClose, children }) {
  const element = useRef();
  const [isAsking, setAsking] = useState(false);
  const isStoppable = Boolean(onStop && action.busy);
  const close = () => element.current.close();

  // The browser lets a page prevent only the first of two `cancel` events, but every key press.
  useLayoutEffect(() => {
    const onKey = (event) => {
      if (event.key !== "Escape" || !(isStoppable || isDirty)) return;
      event.preventDefault();
      if (isStoppable) onStop();
      else setAsking(!isAsking);
    };
    addEventListener("keydown", onKey);
    return () => removeEventListener("keydown", onKey);
  });
  useLayoutEffect(() => {
    element.current.showModal();
    // Put the caret after the prefix of a new key.
    const field = element.current.querySelector("[name=key]");
    field?.setSelectionRange(field.value.length, field.value.length);
  }, []);
  return html` <dialog ref=${element} aria-label=${title} onClose=${onClose}>
    <form onSubmit=${action.run}>
      <h2>${title}</h2>
      ${children}
      <${Failure} error=${action.error} />
      ${action.data && html`<div class="notice" role="status">${action.data}</div>`}
      ${
        isAsking &&
        html`<div class="notice warning" role="alert">
          <span class="grow">Discard your changes?</span>
          <button type="button" onClick=${() => setAsking(false)}>Keep editing</button>
          <button type="button" onClick=${close}>Discard</button>
        </div>`
      }
      <footer>
        <button type="button" onClick=${isStoppable ? onStop : close}>
          ${isStoppable ? "Stop" : action.data ? "Close" : "Cancel"}
        </button>
        <button class="primary" disabled=${disabled || action.busy}>
          ${action.busy ? "Working…" : submit}
        </button>
      </footer>
    </form>
  </dialog>`;
}

/** Colors of the series, in order. Only the fourth, for failed requests, is close to red. */
const COLORS = ["#9a7bdc", "#3d8bdb", "#2fa37c", "#e5384b"];

/** A line chart. `series` maps each label to one value per entry of `times`, in Unix seconds. */
export function Chart({ times, series, format }) {
  const [element, plot] = [useRef(), useRef()];
  useLayoutEffect(() => {
    const bounds = () => ({ width: element.current.clientWidth, height: 170 });
    const axis = {
      stroke: "#7d8590",
      grid: { stroke: "#7d859024", width: 1 },
      ticks: { show: false },
    };
    const clock = (time) => new Date(time * 1000).toTimeString().slice(0, 8);
    // The legend shows the latest value unless the pointer is over the chart.
    const legend = (format) => (plot, value, series, index) => {
      const shown = index === null ? plot.data?.[series]?.at(-1) : value;
      return shown == null ? "–" : format(shown);
    };
    const lines = Object.keys(series).map((label, n) => ({
      label,
      stroke: COLORS[n],
      fill: `${COLORS[n]}14`,
      width: 2,
      points: { show: false },
      value: legend(format),
    }));
    const options = {
      ...bounds(),
      series: [{ value: legend(clock) }, ...lines],
      cursor: { drag: { x: false }, y: false },
      scales: {
        x: { range: ({ data: [times] }) => [Math.min(times[0], times.at(-1) - 60), times.at(-1)] },
        y: { range: (plot, min, max) => [0, max * 1.2 || 1] },
      },
      axes: [
        { ...axis, size: 28, space: 90, values: (plot, ticks) => ticks.map(clock) },
        { ...axis, size: 60, values: (plot, ticks) => ticks.map(format) },
      ],
    };
    plot.current = new uPlot(options, [times, ...Object.values(series)], element.current);
    const observer = new ResizeObserver(() => plot.current.setSize(bounds()));
    observer.observe(element.current);
    return () => {
      observer.disconnect();
      plot.current.destroy();
    };
  }, []);
  useLayoutEffect(() => plot.current.setData([times, ...Object.values(series)]));
  return html`<div class="chart" ref=${element} />`;
}
