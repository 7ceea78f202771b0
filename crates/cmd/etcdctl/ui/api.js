// Calls to etcdctl. Keys and values are base64 strings, and 64-bit integers are decimal strings.
import { useEffect, useRef, useState } from "./vendor/libraries.js";

/** Moves the token out of the address bar. Unlike a cookie, session storage is private to a port. */
export function takeToken() {
  const token = location.hash.match(/^#token=(\w+)/)?.[1];
  if (!token) return;
  sessionStorage.setItem("token", token);
  history.replaceState(null, "", "#/overview");
}

async function post(action, fields, signal) {
  const response = await fetch("api", {
    method: "POST",
    headers: { Authorization: `Bearer ${sessionStorage.getItem("token")}` },
    body: JSON.stringify({ action, ...fields }),
    signal,
  }).catch(() => {
    throw new Error(
      "Cannot reach etcdctl. Run etcdctl ui again, and open the link that it prints.",
    );
  });
  if (!response.ok)
    throw Object.assign(new Error(await response.text()), { status: response.status });
  return response;
}

export const call = async (...request) => (await post(...request)).json();

/** Yields each line of a streamed response. */
export async function* stream(...request) {
  const reader = (await post(...request)).body.pipeThrough(new TextDecoderStream()).getReader();
  let partial = "";
  for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
    const lines = (partial + chunk.value).split("\n");
    partial = lines.pop();
    yield* lines.map((line) => JSON.parse(line));
  }
}

/** Runs `task(signal)` when `inputs` change, and returns `{ data, error }` for the current inputs. */
export function useTask(task, inputs) {
  const id = JSON.stringify(inputs);
  const [state, setState] = useState({});
  useEffect(() => {
    const abort = new AbortController();
    const finish = (result) => abort.signal.aborted || setState({ id, ...result });
    task(abort.signal).then(
      (data) => finish({ data }),
      (error) => finish({ error }),
    );
    return () => abort.abort();
  }, [id]);
  return state.id === id ? state : {};
}

/** Returns `{ data, error, reload }` for one call. */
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
  const load = async (items, from) => {
    abort.current?.abort();
    const { signal } = (abort.current = new AbortController());
    const goal = items.length + minimum;
    setState((old) => ({ ...old, busy: true }));
    try {
      for (let busy = true; busy;) {
        const page = await call(action, { ...fields, from }, signal);
        [items, from] = [items.concat(page.items), page.next];
        busy = Boolean(from) && items.length < goal;
        setState({ ...page, id, items, busy });
      }
    } catch (error) {
      if (!signal.aborted) setState({ id, items, next: from, error });
    }
  };
  useEffect(() => {
    load([]);
    return () => abort.current.abort();
  }, [id, version]);
  if (state.id !== id) return { items: [], busy: true };
  return { ...state, more: () => load(state.items, state.next) };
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
