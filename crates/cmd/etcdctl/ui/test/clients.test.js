// The Clients page lists connections and rejections, and says which members it lacks.
import assert from "node:assert/strict";
import { copyFileSync, readFileSync, writeFileSync } from "node:fs";
import { test } from "./cases.js";
import {
  HOST,
  PROGRAMS,
  REFERENCE,
  ROOT,
  dir,
  openPage,
  run,
  start,
  startCluster,
  startConsole,
} from "./harness.js";

const credentials = (name) => [`--cert=${name}.crt`, `--key=${name}.key`];

test("a connection from a CA that was removed is shown as refused", async () => {
  const tlsSetup = (...args) => run(`${ROOT}contrib/tls-setup/tls-setup`, args);
  for (const ca of ["old", "new"]) tlsSetup("--out", ca, HOST);
  tlsSetup("--out", "old", "--client", "api-server");
  const cas = ["old", "new"].map((ca) => readFileSync(`${dir}/${ca}/ca.crt`));
  writeFileSync(`${dir}/trusted.crt`, Buffer.concat(cas));

  const cluster = await startCluster([PROGRAMS], {
    scheme: "https",
    flags: [
      "--cert-file=new/server.crt",
      "--key-file=new/server.key",
      "--trusted-ca-file=trusted.crt",
    ],
    clientFlags: ["--cacert=new/ca.crt", ...credentials("new/client")],
  });
  const old = [...cluster.connect, ...credentials("old/clients/api-server")];
  start(`${PROGRAMS}/etcdctl`, [...old, "watch", "k"]);

  const { page, see, go } = await openPage((await startConsole(cluster)).url);
  await go("clients");
  await page.getByRole("row", { name: /api-server etcd-ca .* accepted 1 1$/ }).waitFor();
  await see("No client was rejected by m1.", "Rejected");

  copyFileSync(`${dir}/new/ca.crt`, `${dir}/trusted.crt`);
  await page.getByRole("row", { name: /api-server .* refused: unknown_authority/ }).waitFor();
  await see("some could not connect again");
});

test("a stranger's name is shown as text", async () => {
  const cluster = await startCluster([PROGRAMS]);
  cluster.ctl("user", "add", "root:pw");
  cluster.ctl("auth", "enable");
  assert.throws(() => cluster.ctl("--user=<img src=x>\u202e:wrong", "get", "k"));

  const { see, go } = await openPage((await startConsole(cluster, "--user=root:pw")).url);
  await go("clients");
  await see("<img src=x>\\xe2\\x80\\xae", "Rejected");
});

test(
  "a Go member makes the lists incomplete",
  async () => {
    const cluster = await startCluster([PROGRAMS, REFERENCE, PROGRAMS]);
    const { see, go } = await openPage((await startConsole(cluster)).url);
    await go("clients");
    await see("The lists are incomplete: m2 runs Go etcd");
    await see("to m1, m3, including this console", "Connected");
  },
  !REFERENCE && "OXETCD_REFERENCE",
);
