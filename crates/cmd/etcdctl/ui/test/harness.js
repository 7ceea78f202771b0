// Starts clusters, consoles and Chromium for the tests. All processes end with this one.
import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, openSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { randomInt } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import { chromium } from "playwright-core";

const TIMEOUT_MS = Number(process.env.TIMEOUT_MS ?? 90_000);
export const ROOT = fileURLToPath(new URL("../../../../..", import.meta.url));
export const {
  OXETCD_PROGRAMS: PROGRAMS = `${ROOT}target/debug`,

  OXETCD_SERVICES: SERVICES,
} = process.env;
export const REFERENCE = process.env.OXETCD_REFERENCE && `${process.env.OXETCD_REFERENCE}/3.7`;
export const dir = mkdtempSync(`${tmpdir()}/oxetcd-console-`);
const children = [];

// A loopback address of its own keeps this run's ports apart from those of other programs.
export const HOST = `127.${randomInt(1, 255)}.${randomInt(255)}.1`;
let lastPort = 12000;
export const nextPort = () => ++lastPort;

export const run = (program, args, input) =>
  execFileSync(program, args, {
    cwd: dir,
    input,
    stdio: "pipe",
    encoding: "utf8",
    maxBuffer: 1 << 28,
  }).trim();

export function start(program, args) {
  const child = spawn(program, args, {
    cwd: dir,
    stdio: ["ignore", "pipe", openSync(`${dir}/log`, "a")],
  });
  children.push(child);
  return child;
}

export const stopAll = () => children.splice(0).forEach((child) => child.kill("SIGKILL"));
process.on("exit", () => {
  stopAll();
  rmSync(dir, { recursive: true, force: true, maxRetries: 10 });
});

/** Calls `check` until it no longer throws. */
export async function eventually(check) {
  for (const deadline = Date.now() + TIMEOUT_MS; ; await sleep(200)) {
    try {
      return await check();
    } catch (error) {
      if (Date.now() > deadline) throw error;
    }
  }
}

/** Starts one member from each directory of programs. */
export async function startCluster(
  programs,
  { flags = [], scheme = "http", clientFlags = [] } = {},
) {
  const members = programs.map((path, n) => ({
    path,
    name: `m${n + 1}`,
    url: `${scheme}://${HOST}:${nextPort()}`,
    peer: `http://${HOST}:${nextPort()}`,
  }));
  for (const member of members) {
    member.process = start(`${member.path}/etcd`, [
      `--name=${member.name}`,
      `--data-dir=data-${nextPort()}`,
      "--bcrypt-cost=4",
      "--election-timeout=3000",
      "--unsafe-no-fsync",
      `--listen-client-urls=${member.url}`,
      `--advertise-client-urls=${member.url}`,
      `--listen-peer-urls=${member.peer}`,
      `--initial-advertise-peer-urls=${member.peer}`,
      `--initial-cluster=${members.map(({ name, peer }) => `${name}=${peer}`)}`,
      ...flags,
    ]);
  }
  const connect = [
    `--endpoints=${members.map(({ url }) => url)}`,
    "--command-timeout=30s",
    "--dial-timeout=30s",
    ...clientFlags,
  ];
  const ctl = (...args) => run(`${PROGRAMS}/etcdctl`, [...connect, ...args]);
  await eventually(() => ctl("endpoint", "health"));
  return { members, connect, ctl };
}

/** Runs `etcdctl ui`. `post` sends it an action, and `api` also parses the response. */
export async function startConsole(cluster, ...flags) {
  const child = start(`${PROGRAMS}/etcdctl`, [...cluster.connect, "ui", ...flags]);
  const url = new URL(
    String(await once(child.stdout, "data", { signal: AbortSignal.timeout(TIMEOUT_MS) })),
  );
  const headers = { Authorization: `Bearer ${url.hash.split("=")[1]}` };
  const post = (action, fields) =>
    fetch(`${url.origin}/api`, {
      method: "POST",
      headers: { ...headers, Connection: "close" },
      body: JSON.stringify({ action, ...fields }),
    });
  const api = async (...request) => {
    const response = await post(...request);
    if (!response.ok) throw new Error(await response.text());
    return response.json();
  };
  return { child, url, headers, post, api };
}

export const browser = await chromium.launch({
  executablePath: process.env.CHROMIUM ?? run("which", ["chromium"]),
});

/** Script errors, policy violations, alerts and requests to other hosts, from all pages. */
export const incidents = [];

export async function openPage(url, options) {
  const page = await browser.newPage({ viewport: { width: 1360, height: 860 }, ...options });
  page.setDefaultTimeout(TIMEOUT_MS);
  page.on("pageerror", (error) => incidents.push(error.stack));
  page.on("dialog", (dialog) => incidents.push(dialog.message()) && dialog.dismiss());
  page.on(
    "console",
    (message) => /Security Policy|Trusted/.test(message.text()) && incidents.push(message.text()),
  );
  page.on(
    "request",
    (request) => new URL(request.url()).origin === url.origin || incidents.push(request.url()),
  );
  await page.goto(url.href);
  /** Waits until `text` is visible, optionally inside the card with the given title. */
  const see = (text, card) =>
    (card ? page.getByRole("region", { name: card, exact: true }) : page)
      .getByText(text)
      .first()
      .waitFor();
  const press = (name) => page.getByRole("button", { name, exact: true }).last().click();
  const go = (route) => page.goto(`${url.origin}/#/${route}`);
  const openKey = (key) => go(`keys?key=${encodeURIComponent(btoa(key))}`);
  return { page, see, press, go, openKey };
}

/** Starts kube-apiserver on `cluster`, and returns a function that runs kubectl. */
export async function startKubernetes(cluster) {
  run(`${ROOT}contrib/tls-setup/tls-setup`, ["--out", "api", HOST]);
  run("tee", ["tokens.csv"], "token,admin,1,system:masters\n");
  const port = nextPort();
  start(`${SERVICES}/kube-apiserver`, [
    `--etcd-servers=${cluster.members[0].url}`,
    `--bind-address=${HOST}`,
    `--secure-port=${port}`,
    "--advertise-address=192.0.2.1",
    "--tls-cert-file=api/server.crt",
    "--tls-private-key-file=api/server.key",
    "--service-account-key-file=api/server.crt",
    "--service-account-signing-key-file=api/server.key",
    "--service-account-issuer=https://test",
    "--service-cluster-ip-range=10.0.0.0/24",
    "--token-auth-file=tokens.csv",
  ]);
  const connect = [
    `--server=https://${HOST}:${port}`,
    "--certificate-authority=api/ca.crt",
    "--token=token",
    "--cache-dir=cache",
  ];
  const kubectl = (line, input) =>
    run(`${SERVICES}/kubectl`, [...connect, ...line.split(" ")], input);
  await eventually(() => kubectl("get service kubernetes"));
  return kubectl;
}
