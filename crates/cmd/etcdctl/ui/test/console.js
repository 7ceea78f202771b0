// Drives `etcdctl ui` in headless Chromium against real clusters.
import assert from "node:assert/strict";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { request } from "node:http";
import { createConnection, createServer } from "node:net";
import { setTimeout as sleep } from "node:timers/promises";
import { parseKey, showKey, toBytes } from "../format.js";
import { decodeKubernetes, isKubernetes } from "../kubernetes.js";
import { chooseFile, onlyFirst, serveSample, setUp, test } from "./cases.js";
import {
  HOST,
  PROGRAMS,
  REFERENCE,
  ROOT,
  SERVICES,
  dir,
  eventually,
  nextPort,
  openPage,
  run,
  start,
  startCluster,
  startConsole,
  startKubernetes,
} from "./harness.js";

test("requests need the token, a loopback host, the same origin and --write", async () => {
  const cluster = await startCluster([PROGRAMS]);
  const [ui, other] = [await startConsole(cluster), await startConsole(cluster)];
  for (const [headers, status] of [
    [ui.headers, 200],
    [{}, 401],
    [other.headers, 401],
    [{ ...ui.headers, Host: "localhost:9", Origin: "http://localhost:9" }, 200],
    [{ ...ui.headers, Host: `localhost.example.com:${ui.url.port}` }, 403],
    [{ ...ui.headers, Origin: other.url.origin }, 403],
    [{ ...ui.headers, Origin: "null" }, 403],
  ]) {
    const sent = request(`${ui.url.origin}/api`, { method: "POST", headers, agent: false }).end(
      '{"action":"leases"}',
    );
    const [response] = await once(sent, "response");
    assert.equal(response.resume().statusCode, status, JSON.stringify(headers));
    assert.match(response.headers["content-security-policy"], /^default-src 'none'/);
  }
  await assert.rejects(fetch(`http://${HOST}:${ui.url.port}/`));
  const [key, value] = ["k", "v"].map(btoa);
  for (const action of ["put", "delete", "import"]) {
    const response = await ui.post(action, {
      key,
      value,
      modRevision: "0",
      pairs: [[key, value]],
      overwrite: true,
    });
    assert.equal(response.status, 403);
  }
  assert.equal(cluster.ctl("get", "k"), "");

  const { page, see, go } = await openPage(new URL(ui.url.origin));
  await see("no valid token");
  await page.goto(ui.url.href);
  await see("Read-only");
  assert.doesNotMatch(page.url(), /token/);
  await go("keys");
  await see("There are no keys here.");
  assert.equal(await page.getByText("New key").count(), 0);
  ui.child.kill("SIGINT");
  await see("Cannot reach etcdctl");
});

test("the overview follows a dead member, a lost quorum and a dead cluster", async () => {
  const cluster = await startCluster([PROGRAMS, PROGRAMS, PROGRAMS], {
    flags: [`--backup-url=file://${dir}/backup`],
  });
  cluster.ctl("put", "k", "still readable");

  // The console is given only the member that dies first.
  const ui = await startConsole(onlyFirst(cluster), "--write");
  const { page, see, press, go, openKey } = await openPage(ui.url);
  await see("Can lose 1", "Fault tolerance");
  await see("Clients can read and write.");
  await see("Continuous backup");
  await see("of 2.15 GB quota");
  await see(/^[\d.]+$/, "Requests");
  await press("Run full check");
  await see(/./, "Full check");
  cluster.members[0].process.kill("SIGKILL");
  await see("Can lose 0", "Fault tolerance");
  await see(/^down for \d+ s/, "Members");
  await see(/^m1:/, "Problems");
  assert.equal(await page.getByRole("region").first().getAttribute("aria-label"), "Problems");
  await eventually(() => ui.api("import", { pairs: [["new", "v"].map(btoa)], overwrite: true }));

  cluster.members[1].process.kill("SIGKILL");
  await see("No quorum", "Fault tolerance");
  await see("quorum is lost", "Problems");
  await see("Writes unavailable");
  await go("events");
  for (const text of ["m3 started", "m1 is unreachable", "there is no leader"])
    await see(text, "Events");
  await openKey("k");
  await see("may be out of date");
  await see("still readable");
  cluster.members[2].process.kill("SIGKILL");
  await go("overview");
  await see("no endpoint is reachable", "Problems");
  await see("Not live. The last known state is from");
  await see(/^m3$/, "Members");
  await see(/^\d+$/, "Members");
  await go("events");
  await see("m3 started", "Events");
});

test("a stalled quorum and failed requests are shown as such", async () => {
  const { api, page, see, go } = await setUp();
  const sample = await api("overview");
  await serveSample(page, {
    ...sample,
    availability: { text: "Clients cannot write.", tone: "critical" },
    isStale: true,
    healthyVoters: 0,
    members: [{ ...sample.members[0], isStalled: true, condition: "leader, stalled" }],
    load: { failed: 123 },
  });

  await see("Clients cannot write.");
  await see("Writes unavailable");
  await see("No quorum", "Fault tolerance");
  await page.locator(".badge.critical", { hasText: "leader, stalled" }).waitFor();
  await page.locator(".u-series", { hasText: /Failed.*123/ }).waitFor();
  await go("events");
  await see("See the cause and the fix");
});

test("fix commands can be copied, also without the clipboard API", async () => {
  const { api, page, see } = await setUp();
  const commands = ["etcdctl defrag --cluster", "etcdctl alarm disarm"];
  const remedy = `run ${commands[0]}, and then ${commands[1]}`;
  const findings = [{ severity: "critical", problem: "the quota is full", remedy, commands }];
  await serveSample(page, { ...(await api("overview")), findings });
  await see("the quota is full", "Problems");

  await page.context().grantPermissions(["clipboard-read", "clipboard-write"]);
  const clipboard = await page.evaluateHandle(() => navigator.clipboard);
  const copy = async (command) => {
    const row = page.locator(".command", { hasText: command });
    await row.getByRole("button").click();
    await row.getByText("Copied").waitFor();
    assert.equal(await clipboard.evaluate((clipboard) => clipboard.readText()), command);
  };

  await copy(commands[0]);
  await page.evaluate(() => delete Navigator.prototype.clipboard);
  await copy(commands[1]);
});

test("nothing is shown as live while etcdctl is stopped", async () => {
  const { child, ctl, url, page, see } = await setUp({ k: "v" });
  const leaderColor = () =>
    page.getByText("leader", { exact: true }).evaluate((badge) => getComputedStyle(badge).color);
  const green = await leaderColor();

  const keys = await openPage(url);
  await keys.openKey("k");
  await keys.press("Watch");
  await keys.see("Watching: 0 events");
  await keys.see("Read at", "Selection");
  await keys.press("Edit");

  child.kill("SIGSTOP");
  await keys.press("Save");
  await see("Not live.");
  await see("It is unknown whether clients can read and write.");
  await see("etcdctl does not respond");
  await see(/^m1$/, "Members");
  assert.notEqual(await leaderColor(), green);
  await keys.see("The write may have been applied");
  await keys.see("The watch has not responded");

  child.kill("SIGCONT");
  await page.getByText("Not live.").waitFor({ state: "detached" });
  ctl("put", "k", "again");
  await keys.see("Watching:");
});

test("an idle watch is live only while its member responds", async () => {
  const { members, ctl, see, press, go } = await setUp();
  await go("keys");
  await press("Watch changes");
  await see("Watching: 0 events");

  members[0].process.kill("SIGSTOP");
  await see("The watch has not responded");
  members[0].process.kill("SIGCONT");
  ctl("put", "k", "v");
  await see("Watching: 1 event");
});

test("an idle watch stays live after a reconnect, and repeats no event", async () => {
  const { members, connect, ctl } = await startCluster([PROGRAMS]);
  ctl("put", "k", "v");

  const sockets = [];
  const tunnel = createServer((near) => {
    const far = createConnection(new URL(members[0].url).port, HOST);
    for (const socket of [near, far]) sockets.push(socket.on("error", () => {}));
    near.pipe(far).pipe(near);
  });
  await once(tunnel.listen(0, HOST).unref(), "listening");

  const endpoint = `--endpoints=http://${HOST}:${tunnel.address().port}`;
  const ui = await startConsole({ connect: [endpoint, ...connect.slice(1)] });
  const response = await ui.post("watch", { key: btoa("k"), isPrefix: false });
  const updates = response.body.pipeThrough(new TextDecoderStream()).getReader();

  for (const socket of sockets) socket.destroy();
  for (let n = 0; n < 6; n++) {
    const { value } = await updates.read();
    assert.doesNotMatch(value, /error|revision/);
  }
  await updates.cancel();
});

test("a healthy cluster behind a port-forward is shown as healthy", async () => {
  const flags = [`--advertise-client-urls=http://${HOST}:1`];
  const cluster = await startCluster([PROGRAMS, PROGRAMS, PROGRAMS], { flags });
  const { page, see } = await openPage((await startConsole(onlyFirst(cluster))).url);

  await see("Can lose 1", "Fault tolerance");
  await see("their reports were relayed", "Notes");
  assert.equal(await page.locator(".tile .critical, .finding .critical").count(), 0);
});

test("the console does not fail over to another cluster at an advertised URL", async () => {
  // These flags give both clusters the same IDs, as the default flags do.
  const advertised = `http://${HOST}:${nextPort()}`;
  const flags = [
    `--advertise-client-urls=${advertised}`,
    "--initial-advertise-peer-urls=http://localhost:2380",
    "--initial-cluster=m1=http://localhost:2380",
  ];
  const cluster = await startCluster([PROGRAMS], { flags });
  const ui = await startConsole(cluster, "--write");
  await ui.api("overview");

  cluster.members[0].process.kill("SIGKILL");
  start(`${PROGRAMS}/etcd`, [
    "--name=m1",
    "--data-dir=unrelated",
    `--listen-client-urls=${advertised}`,
    `--listen-peer-urls=http://${HOST}:${nextPort()}`,
    ...flags,
  ]);
  const readUnrelated = () => run(`${PROGRAMS}/etcdctl`, [`--endpoints=${advertised}`, "get", "k"]);
  await eventually(readUnrelated);

  // The console reuses a sample for a second.
  await ui.api("overview");
  await sleep(1100);
  assert.match(JSON.stringify(await ui.api("overview")), /no endpoint is reachable/);

  const response = await ui.post("import", { pairs: [["k", "v"].map(btoa)], overwrite: true });
  assert.notEqual(response.status, 200);
  assert.equal(readUnrelated(), "");
});

test("the console does not fail over if it reached a member only through a tunnel", async () => {
  const cluster = await startCluster([PROGRAMS, PROGRAMS, PROGRAMS]);
  const [first] = cluster.members;

  // The first member now advertises a URL that leads nowhere, as seen through a port-forward.
  const advertised = `http://${HOST}:${nextPort()}`;
  const [program, ...flags] = first.process.spawnargs;
  first.process.kill();
  await once(first.process, "exit");
  const tunneled = start(program, [...flags, `--advertise-client-urls=${advertised}`]);
  await eventually(() => assert.ok(cluster.ctl("member", "list").includes(advertised)));

  const ui = await startConsole({ connect: [`--endpoints=${first.url}`] }, "--write");
  await eventually(async () => assert.equal((await ui.api("overview")).healthyVoters, 3));

  // The other two still respond, but so would a local cluster that was started with their flags.
  tunneled.kill();
  await eventually(async () =>
    assert.match(JSON.stringify(await ui.api("overview")), /no endpoint is reachable/),
  );

  const response = await ui.post("import", { pairs: [["k", "v"].map(btoa)], overwrite: true });
  assert.notEqual(response.status, 200);
  assert.equal(cluster.ctl("get", "k"), "");
});

test("no page is wider than a phone's screen", async () => {
  const long = "long".repeat(30);
  const { ctl, page, see, go } = await setUp({ [`${long}/k`]: "v" });
  ctl("put", long, "v", `--lease=${ctl("lease", "grant", "10m").split(" ")[1]}`);
  ctl("user", "add", long, "--no-password");
  await page.setViewportSize({ width: 390, height: 844 });

  const overflowing = (all) =>
    all.filter((element) => element.scrollWidth > element.clientWidth).map((e) => e.textContent);
  for (const [route, text] of [
    ["overview", "m1 started"],
    ["usage", long],
    ["leases", long],
    ["access", long],
    ["events", "m1 started"],
  ]) {
    await go(route);
    await see(text);
    await eventually(async () => {
      assert.deepEqual(await page.locator("html, .card, .scroll").evaluateAll(overflowing), []);
    });
  }
});

test("reads avoid an endpoint that has stopped responding", async () => {
  const cluster = await startCluster([PROGRAMS, PROGRAMS, PROGRAMS]);
  const { api } = await startConsole(cluster, "--command-timeout=3s");
  const readThroughEach = async () => {
    for (let n = 0; n < 6; n++) await api("get", { key: btoa("k") });
  };
  await eventually(readThroughEach);
  cluster.members[0].process.kill("SIGSTOP");
  await eventually(async () => {
    assert.equal((await api("overview")).isStale, false);
    await readThroughEach();
  });
});

test("NOSPACE and a backup that never succeeded are shown as the server sees them", async () => {
  const flags = ["--quota-backend-bytes=1000", "--backup-url=file:///dev/null/backup"];
  const cluster = await startCluster([PROGRAMS], { flags });
  assert.throws(() => cluster.ctl("put", "k", "v"));
  const { page, see } = await openPage((await startConsole(cluster, "--write")).url);

  await see("NOSPACE", "Alarms");
  await see("Deletes only");
  await see("No backup", "Backup age");
  await see("Not a directory", "Problems");

  await eventually(async () => {
    const [{ Status: status }] = JSON.parse(cluster.ctl("endpoint", "status", "-w", "json"));
    const tile = await page.getByRole("region", { name: "Database" }).textContent();
    assert.ok(status.dbSizeInUse < status.dbSize);
    assert.ok(tile.includes(`${Math.floor(status.dbSizeInUse / 10)}% of 1 kB`), tile);
  });
});

test("markup in keys, values and names is only text", async () => {
  const attack = '"><img src=x onerror=alert(1)><script>alert(1)</script>';
  const { ctl, page, see, press, go, openKey } = await setUp({
    [attack]: "first",
    "\xff\0\\": "\0\x01",
    aliases: `- &a []\n${"- *a\n".repeat(100)}`,
    broken: "k8s\0\x0a\xff",
  });
  ctl("put", attack, attack, `--lease=${ctl("lease", "grant", "600").split(" ")[1]}`);
  ctl("user", "add", attack, "--no-password");
  ctl("role", "add", attack);
  const check = async (card) => {
    await see("<img src=x onerror=alert(1)><script>", card);
    assert.equal(await page.locator("main img, main script").count(), 0);
  };
  for (const [route, card] of [
    ["usage", "Storage by prefix"],
    ["leases", "Active leases"],
    ["access", "Users"],
    ["access", "Roles"],
    ["keys", "Key tree"],
  ]) {
    await go(route);
    await check(card);
  }
  await openKey(attack);
  assert.equal(await page.locator("pre").textContent(), attack);
  await press("History");
  await see(`+${attack}`);
  await press("\\xff\\x00\\x5c");
  await see("000000 00 01");
  assert.ok(await page.getByText("Edit", { exact: true }).isDisabled());
  await openKey("aliases");
  await press("Text");
  await openKey("broken");
  await see("Cannot decode");
  for (const key of ["\xff\0\\x41", "\xe2\x80\xaeabc", "\xc3\xa9/"].map(btoa))
    assert.equal(parseKey(showKey(key)), key);
});

test("secrets do not reach the browser until they are revealed", async () => {
  const { api, see, press, openKey } = await setUp({
    "db/PASSWORD": "hunter2",
    pem: "-----BEGIN EC PRIVATE KEY-----",
  });
  for (const key of ["db/PASSWORD", "pem"].map(btoa)) {
    assert.equal((await api("get", { key })).kv.value, null);
    assert.equal((await api("history", { key })).items[0].value, null);
    assert.equal((await api("export", { prefix: key })).items[0].value, null);
  }
  await openKey("db/PASSWORD");
  await press("Reveal");
  await see("hunter2");
  await openKey("pem");
  await see("may be a secret");
});

for (const [server, programs] of [
  ["oxetcd", PROGRAMS],
  ["Go etcd", REFERENCE],
]) {
  const missing = !programs && "OXETCD_REFERENCE";

  test(
    `${server}: the tree counts large prefixes without reading them`,
    async () => {
      const names = (prefix, length) => Array.from({ length }, (_, n) => `${prefix}${n}`);
      const keys = [
        "/",
        "a",
        "a/",
        "a0",
        ...names("a/", 199),
        ...names("big/x/", 5000),
        ...names("flat", 450),
        ...names("z/", 201),
      ];
      const { api, members, page, see, go } = await setUp(
        Object.fromEntries(keys.map((key) => [key, `value of ${key}`])),
        programs,
      );
      const reads = async () =>
        Number(
          (await (await fetch(`${members[0].url}/metrics`)).text()).match(
            /started_total.*"Range".* (\d+)/,
          )[1],
        );
      const [before, rows] = [await reads(), []];
      for (let next = ""; next !== null;) {
        const listed = await api("children", { prefix: "", from: next });
        rows.push(...listed.items.map(({ name, keys = "" }) => atob(name) + keys));
        next = listed.next;
      }
      assert.deepEqual(rows, [
        "/",
        "a",
        "a/200",
        "a0",
        "big/5000",
        ...names("flat", 450).sort(),
        "z/201",
      ]);
      assert.ok((await reads()) - before <= 8);
      await see(programs === PROGRAMS ? /^oxetcd \d/ : /^Go etcd 3/, "Members");
      assert.equal(
        await page.getByText(/^(Usage|Backup age)/).count(),
        programs === PROGRAMS ? 2 : 0,
      );

      // The rest uses only the keyboard.
      const type = async (...keys) => {
        for (const key of keys) await page.keyboard.press(key);
      };
      await type("2");
      await see("5,000");
      await type("/", "ArrowDown", "ArrowDown", "ArrowDown", "ArrowRight");
      await see(/^10$/, "Key tree");
      await type("ArrowDown", "ArrowDown", "Enter");
      await see("value of a/0");
      await type("/", ..."X/4999", "Enter");
      await see("big/x/4999");
      const background = () => page.evaluate(() => getComputedStyle(document.body).backgroundColor);
      const light = await background();
      await type("ArrowDown", "t");
      assert.notEqual(await background(), light);
      await go("leases");
      await see("There are no leases.");
    },
    missing,
  );

  test(
    `${server}: edit, history, watch and delete`,
    async () => {
      const { ctl, page, see, press, go, openKey } = await setUp(
        { "app/k": '{"id":12345678901234567890,"on":[1]}' },
        programs,
      );
      await openKey("app/k");
      await see('"id": 12345678901234567890,');
      await press("YAML");
      await see('id: 12345678901234567890 "on": - 1');
      await press("Edit");
      await page.locator("textarea").fill("mine é");
      const lease = ctl("lease", "grant", "600").split(" ")[1];
      ctl("put", "app/k", "theirs", `--lease=${lease}`);
      await press("Save");
      await see("Another client has changed this key");
      await see("+theirs");
      await page.keyboard.press("1");
      assert.equal(ctl("get", "app/k"), "app/k\ntheirs");
      await press("Save anyway");
      await see(lease, "Selection");
      assert.equal(ctl("get", "app/k"), "app/k\nmine é");
      ctl("compact", "3");
      await press("History");
      await see("+mine é");
      await see("have been compacted");
      await press("Delete");
      await page.getByRole("dialog").getByRole("button", { name: "Delete" }).click();
      await see(/^deleted$/, "Selection");
      await see(/^mine é$/, "Selection");
      await press("Value");
      await see("This key does not exist.");

      // The deletion is no longer the latest revision.
      ctl("put", "other", "v");
      await press("Show its history");
      await see(/^mine é$/, "Selection");
      await page.getByLabel("Search").pressSequentially("never\n");
      await page.getByRole("link", { name: "Open this exact key" }).click();
      await press("Show its history");
      await see("has not existed since revision 4");

      await go("keys");
      await press("Watch changes");
      await see("Watching: 0 events");
      ctl("put", "brief", "last value");
      ctl("del", "brief");
      await see("Watching: 2 events");
      await page.getByRole("link", { name: "brief" }).first().click();
      await see("last value");
      await go(`keys?prefix=${btoa("ab/")}`);
      await see("ab/", "Selection");
      await press("New key");
      await page.locator("[name=key]:focus").waitFor();
      await page.keyboard.type("created");
      await press("Save");
      await see("The value is empty.");
      assert.equal(ctl("get", "ab/created"), "ab/created");
    },
    missing,
  );

  test(
    `${server}: an import restores an export`,
    async () => {
      const pairs = Object.fromEntries(
        Array.from({ length: 450 }, (_, n) => [`\xff/${n}`, "\0\xfe".repeat(n)]),
      );
      const { ctl, page, see, press, go } = await setUp(
        { ...pairs, token: "secret", kept: "old" },
        programs,
      );
      await go("keys");
      await press("Export");
      const download = page.waitForEvent("download");
      await page.getByRole("dialog").getByRole("button", { name: "Export" }).click();
      await see("Exported 451 keys. Left out 1 key that may hold a secret.");
      await press("Close");
      ctl("del", "--prefix", "");
      ctl("put", "kept", "new");
      await press("Import");
      await page.getByLabel("File").setInputFiles(await (await download).path());
      await see("The file has 451 keys.", "Preview");
      await press("Show more (351 left)");
      await see("Show more (251 left)");
      await press("Import");
      await see("Imported 450 keys. Skipped 1 existing key.");
      const { kvs } = JSON.parse(ctl("get", "--prefix", "", "-w", "json"));
      assert.deepEqual(
        Object.fromEntries(kvs.map(({ key, value = "" }) => [atob(key), atob(value)])),
        { ...pairs, kept: "new" },
      );
    },
    missing,
  );
}

test("an import refuses everything but an export in padded base64", async () => {
  const { ctl, page, see, press, go } = await setUp();
  await go("keys");
  await press("Import");

  const valid = { key: "YQ==", value: "Yg==" };
  const afterValid = (kv) => JSON.stringify({ kvs: [valid, kv] });
  const malformed = ["Yg", "Yg=", "Yh==", " Yg==", "Yg==\n", "-_-_", 5432, true, null, ["Yg=="]];
  for (const [text, message] of [
    ['{"kvs":[{"key":"/app/dbport","value":"5432"}]}', "The key of entry 1 is not padded base64."],
    ...malformed.map((value) => [
      afterValid({ key: "Yg==", value }),
      "The value of entry 2 is not",
    ]),
    [afterValid({ key: "Yg==", Value: "Yg==" }), 'The field "Value" of entry 2 is unknown.'],
    [afterValid(valid), "The key of entry 2, a, is a duplicate."],
    [afterValid(null), "The key of entry 2 is missing."],
    ['{"kvs":[{"key":"YQ=="}]}', "without --keys-only"],
    [JSON.stringify({ kvs: [valid], more: true }), "without --limit"],
    ["null", "It must have the form"],
    ["a=b", "is not valid JSON"],
  ]) {
    // A valid file clears the previous message.
    await chooseFile(page, JSON.stringify({ kvs: [valid] }));
    await see("The file has 1 key.");

    await chooseFile(page, text);
    await see(message);
    assert.ok(await page.getByRole("dialog").getByRole("button", { name: "Import" }).isDisabled());
  }
  assert.equal(ctl("get", "--prefix", ""), "");
});

test("an import shows the decoded keys and values before it stores them", async () => {
  const markup = "<img src=x onerror=alert(1)>";
  const { ctl, page, see, press, go } = await setUp({ [markup]: markup, empty: "" });
  ctl("put", "long", `a${"é".repeat(100)}`);
  const dump = JSON.parse(ctl("get", "--prefix", "", "-w", "json"));
  ctl("del", "--prefix", "");

  // This plain text happens to be valid base64.
  dump.kvs.push({ key: "/app/db/port", value: "5432" });
  await go("keys");
  await press("Import");
  await chooseFile(page, JSON.stringify(dump));
  await see("The file has 4 keys.");

  assert.deepEqual(await page.locator(".preview td").allInnerTexts(), [
    ...[markup, markup],
    ...["empty", ""],
    ...["long", `a${"é".repeat(19)}…`],
    ...["\\xfd\\xaai\\xfd\\xd6\\xff\\xa6\\x8a\\xed", "\\xe7\\x8d\\xf6"],
  ]);
  assert.equal(ctl("get", "--prefix", ""), "");

  await press("Import");
  await see("Imported 4 keys.");
});

test("where escapes are read, a backslash must start one", async () => {
  const { ctl, page, see, press, go } = await setUp();
  await go("keys");
  for (const name of ["Prefix", "Search"]) {
    const field = page.getByLabel(name, { exact: true });
    await field.fill("C:\\data");
    await field.press("Enter");
    assert.match(await field.evaluate((input) => input.validationMessage), /Type \\x5c/);
  }

  await page.reload();
  await press("New key");
  await page.getByLabel("as a byte").check();
  await page.locator("[name=key]").fill("C:\\data\\x86");
  await press("Save");
  await see("Type \\x5c for a backslash.");

  await page.locator("[name=key]").fill("C:\\x5cdata");
  await press("Save");
  await see("The value is empty.");
  assert.equal(ctl("get", "--prefix", ""), "C:\\data");
});

test("a tenant over its limit appears in the findings and on the usage page", async () => {
  const limit = "{name: tenants, each-child-of: /t/, keys: 1, mode: enforce}";
  run("tee", ["limits.yaml"], `limits: [${limit}]`);
  const cluster = await startCluster([PROGRAMS], { flags: ["--limits-file=limits.yaml"] });

  const put = (key) => run(`${PROGRAMS}/etcdctl`, [...cluster.connect, "put", key, "v"]);
  put("/t/noisy/1");
  assert.throws(() => put("/t/noisy/2"));

  const { see, go } = await openPage((await startConsole(cluster)).url);
  await see('"/t/noisy/" uses 1 of 1 (keys)');
  await go("usage");
  await see("1 request");
});

test(
  "usage appears in the console and in top, also beside a Go member",
  async () => {
    const cluster = await startCluster([PROGRAMS, REFERENCE], {
      flags: ["--warning-unary-request-duration=1ns"],
    });
    const { see, go } = await openPage((await startConsole(cluster)).url);
    await go("usage");
    await see("Traffic is not available from m2.");
    const first = `--endpoints=${cluster.members[0].url}`;
    await fetch(`${cluster.members[0].url}/v3/kv/range`, {
      method: "POST",
      body: JSON.stringify({ key: btoa("gateway") }),
    });
    assert.doesNotMatch(cluster.ctl("top", "--interval=200ms"), /unix socket/);
    const watcher = start(`${PROGRAMS}/etcdctl`, [first, "watch", "--prefix", "hot", "--rev=1"]);
    await eventually(() => {
      for (let n = 0; n < 24; n++) {
        // The watcher runs long enough to connect, and then falls behind.
        watcher.kill(n ? "SIGSTOP" : "SIGCONT");
        run(`${PROGRAMS}/etcdctl`, [first, "put", "hot\x1b[2J/k"], "x".repeat(1e6));
      }
      const top = cluster.ctl("top", "--interval=200ms");
      assert.match(
        top,
        /CLIENT .*\n127\.[^]*BUSIEST PREFIX .*\nhot\\u001b\[2J\/ [^]*LARGEST PREFIX .*\nhot.* 1 +1.0MB[^]*LAGGING.*\n127.* m1 +hot [^]*SLOW/,
      );
    });
    await see("hot\\x1b[2J/", "Busiest prefixes");
    await see(/^127\./, "Busiest clients");
    await see("Waiting for the client", "Lagging watchers");
    await see("Status", "Slow requests");
  },
  !REFERENCE && "OXETCD_REFERENCE",
);

test("mutual TLS works, and a user sees only what its roles allow", async () => {
  run(`${ROOT}contrib/tls-setup/tls-setup`, ["--out", "tls", HOST]);
  const cluster = await startCluster([PROGRAMS], {
    scheme: "https",
    flags: [
      "--cert-file=tls/server.crt",
      "--key-file=tls/server.key",
      "--trusted-ca-file=tls/ca.crt",
    ],
    clientFlags: ["--cacert=tls/ca.crt", "--cert=tls/client.crt", "--key=tls/client.key"],
  });
  for (const line of [
    "put app/mine v",
    "user add root:pw",
    "user add alice:pw",
    "role add app",
    "role grant-permission app read app/ --prefix",
    "user grant-role alice app",
    "auth enable",
  ]) {
    cluster.ctl(...line.split(" "));
  }
  const alice = await openPage((await startConsole(cluster, "--user=alice:pw")).url);
  await alice.go("usage");
  await alice.see("need the root role");
  await alice.go("keys");
  await alice.see("permission denied");
  await alice.page.getByLabel("Prefix").pressSequentially("app/\n");
  await alice.see("mine");
  const root = await openPage((await startConsole(cluster, "--user=root:pw")).url);
  await root.go("access");
  await root.see("Authentication is enabled");
  await root.see("prefix app/", "Roles");
});

test(
  "Kubernetes objects decode to what kube-apiserver serves",
  async () => {
    const ui = await setUp();
    const kubectl = await startKubernetes(ui);
    kubectl(
      "create -f -",
      run(`${SERVICES}/helm`, ["template", "etcd", `${ROOT}contrib/helm/oxetcd`]),
    );
    kubectl("create secret generic login --from-literal=password=hunter2");
    kubectl("create cronjob nightly --image=a --schedule=@daily");
    const kinds =
      "statefulsets,services,secrets,configmaps,cronjobs,poddisruptionbudgets,namespaces,priorityclasses,flowschemas,leases";
    const schema = JSON.parse(readFileSync(new URL("../vendor/kubernetes.json", import.meta.url)));
    const served = JSON.parse(
      kubectl(`get ${kinds} --all-namespaces --show-managed-fields -o json`),
    ).items;
    const decode = ({ value }) =>
      isKubernetes(toBytes(value)) && decodeKubernetes(schema, toBytes(value));
    const { kvs } = JSON.parse(ui.ctl("get", "--prefix", "/registry/", "-w", "json"));
    const keys = new Map(kvs.map((kv) => [decode(kv).metadata?.uid, kv.key]));
    // kube-apiserver adds the resource version, and the type of embedded objects, when it reads.
    const comparable = (object) =>
      JSON.parse(JSON.stringify(object), (name, value) =>
        ["resourceVersion", "apiVersion", "kind"].includes(name) ? undefined : (value ?? undefined),
      );
    assert.ok(served.length > 10);
    for (const object of served) {
      const { kv } = await ui.api("get", {
        key: keys.get(object.metadata.uid),
        revision: object.metadata.resourceVersion,
        reveal: true,
      });
      assert.deepEqual(comparable(decode(kv)), comparable(object));
    }
    await ui.openKey("/registry/secrets/default/login");
    await ui.press("Reveal");
    await ui.see(`password: ${btoa("hunter2")}`);
    await ui.see("apiVersion: v1 kind: Secret");
  },
  !SERVICES && "OXETCD_SERVICES",
);
