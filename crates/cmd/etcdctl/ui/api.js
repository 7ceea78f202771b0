// Calls to etcdctl. Keys and values are base64 strings, and 64-bit integers are decimal strings.
import { useEffect, useRef, useState } from "./vendor/libraries.js";

/** How often a pending request checks that etcdctl still responds. */
const PROBE_INTERVAL_MS = 5000;
const PROBE_TIMEOUT_MS = 10_000;
/** Age at which data is no longer live. It allows for a sample that waits for a hung member. */
const LIVE_MS = 15_000;
const WRITES = ["put", "delete", "import"];

/** Moves the token out of the address bar. Unlike a cookie, session storage is private to a port. */
export function takeToken() {
  const token = location.hash.match(/^#token=(\w+)/)?.[1];
  if (!token) return;
  sessionStorage.setItem("token", token);
  history.replaceState(null, "", "#/overview");
}

/**
 * Runs `step(signal)`, which waits for etcdctl, and aborts it if etcdctl stops responding. A fixed
 * deadline would cut off scans, watches and a long `--command-timeout`, which etcdctl enforces.
 */
async function whileReachable(step, signal) {
  const abort = new AbortController();
  const probe = () =>
    fetch("icon.svg", {
      method: "HEAD",
      cache: "no-store",
      signal: AbortSignal.timeout(PROBE_TIMEOUT_MS),
    }).catch(() => abort.abort());
  const timer = setInterval(probe, PROBE_INTERVAL_MS);

  try {
    return await step(AbortSignal.any([abort.signal, signal].filter(Boolean)));
  } catch (error) {
    if (error.status) throw error;
    throw new Error(
      abort.signal.aborted
        ? "etcdctl does not respond. Check its process, and any tunnel to it."
        : "Cannot reach etcdctl. Run etcdctl ui again, and open the link that it prints.",
    );
  } finally {
    clearInterval(timer);
  }
}

async function post(action, fields, signal) {
  const response = await fetch("api", {
    method: "POST",
    headers: { Authorization: `Bearer ${sessionStorage.getItem("token")}` },
    body: JSON.stringify({ action, ...fields }),
    signal,
  });
  if (!response.ok)
    throw Object.assign(new Error(await response.text()), { status: response.status });
  return response;
}

export async function call(action, fields, signal) {
  const send = async (signal) => (await post(action, fields, signal)).json();
  try {
    return await whileReachable(send, signal);
  } catch (error) {
    if (!error.status && WRITES.includes(action))
      error.message += " The write may have been applied, or may still be.";
    throw error;
  }
}

/** Loads one of the page's own JSON files. */
export const loadJson = (path) =>
  whileReachable(async (signal) => (await fetch(path, { signal })).json());

/** Yields each line of a streamed response. The caller detects silence with `useAge`. */
export async function* stream(action, fields, signal) {
  const response = await whileReachable((signal) => post(action, fields, signal), signal);
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let partial = "";
  for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
    const lines = (partial + chunk.value).split("\n");
    partial = lines.pop();
    yield* lines.map((line) => JSON.parse(line));
  }
}

/** Returns `{ ageMs, isOld }` for data that arrived at `time`, and renders again each second. */
export function useAge(time) {
  const [, setTick] = useState();
  useEffect(() => {
    const tick = () => setTick(Date.now());
    const timer = setInterval(tick, 1000);
    // Browsers delay the timers of a hidden tab.
    document.addEventListener("visibilitychange", tick);
    return () => {
      clearInterval(timer);
      document.removeEventListener("visibilitychange", tick);
    };
  }, []);

  const ageMs = time ? Math.max(0, Date.now() - time) : 0;
  return { ageMs, isOld: ageMs > LIVE_MS };
}

/** Runs `task(signal)` when `inputs` change, and returns `{ data, time, error }` for them. */
export function useTask(task, inputs) {
  const id = JSON.stringify(inputs);
  const [state, setState] = useState({});
  useEffect(() => {
    const abort = new AbortController();
    const finish = (result) => abort.signal.aborted || setState({ id, ...result });
    task(abort.signal).then(
      (data) => finish({ data, time: Date.now() }),
      (error) => finish({ error }),
    );
    return () => abort.abort();
  }, [id]);
  return state.id === id ? state : {};
}

/** Returns `{ data, time, error, reload }` for one call. */
export function useCall(action, fields, version) {
  const [attempt, setAttempt] = useState(0);
  const state = useTask(
    (signal) => call(action, fields, signal),
    [action, fields, version, attempt],
  );
  return { ...state, reload: () => setAttempt(attempt + 1) };
}

/**
 * Collects the `items` of a paged call until there are at least `minimum`. `more()` continues, or
 * retries after an error. A new `version` reloads the list, which stays visible meanwhile.
 */
export function usePages(action, fields, { minimum = 1, version } = {}) {
  const id = JSON.stringify([action, fields]);
  const [state, setState] = useState({});
  const abort = useRef();
  const load = async (items, from, time = Date.now()) => {
    abort.current?.abort();
    const { signal } = (abort.current = new AbortController());
    const goal = items.length + minimum;
    setState((old) => ({ ...old, busy: true }));
    try {
      for (let busy = true; busy;) {
        const page = await call(action, { ...fields, from }, signal);
        [items, from] = [items.concat(page.items), page.next];
        busy = Boolean(from) && items.length < goal;
        setState({ ...page, id, items, time, busy });
      }
    } catch (error) {
      if (!signal.aborted)
        setState({ id, items, next: from, error, time: items.length ? time : undefined });
    }
  };
  useEffect(() => {
    load([]);
    return () => abort.current.abort();
  }, [id, version]);
  if (state.id !== id) return { items: [], busy: true };
  return { ...state, more: () => load(state.items, state.next, state.time) };
}

/** Wraps an action that the user starts. Returns `{ run, busy, data, error }`. */
export function useAction(action) {
  const [state, setState] = useState({});
  const run = async (event) => {
    event?.preventDefault();
    setState({ busy: true });
    setState(
      await action(event).then(
        (data) => ({ data }),
        (error) => ({ error }),
      ),
    );
  };
  return { ...state, run };
}
