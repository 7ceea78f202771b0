// During an outage, silence is not shown as health, nor a bound as an exact time.
import assert from "node:assert/strict";
import { once } from "node:events";
import { onlyFirst, setUp, test } from "./cases.js";
import {
  PROGRAMS,
  REFERENCE,
  eventually,
  openPage,
  start,
  startCluster,
  startConsole,
} from "./harness.js";

async function kill(member) {
  member.process.kill("SIGKILL");
  await once(member.process, "exit");
}

function restart(member) {
  const [program, ...flags] = member.process.spawnargs;
  member.process = start(program, flags);
}

test("a full check outlives the given endpoint, and says what it could not check", async () => {
  const cluster = await startCluster([PROGRAMS, PROGRAMS, PROGRAMS]);
  const { see, press } = await openPage((await startConsole(onlyFirst(cluster))).url);
  await see("Can lose 1", "Fault tolerance");
  await press("Run full check");
  await see("Compared the data of m1, m2, m3.", "Full check");

  await kill(cluster.members[0]);
  await see("Can lose 0", "Fault tolerance");
  await press("Run full check");
  await see("Compared the data of m2, m3. Did not read the data of m1.", "Full check");

  await Promise.all(cluster.members.slice(1).map(kill));
  await press("Run full check");
  await see("The check could not run", "Full check");
});

test("a full check does not claim to have compared members at different compactions", async () => {
  const { page, api, see, press } = await setUp();
  const check = { ...(await api("doctor")), groups: [["m1", "m3"], ["m2"]] };
  await page.route("**/api", (route) =>
    route.request().postDataJSON().action === "doctor"
      ? route.fulfill({ json: check })
      : route.continue(),
  );

  await press("Run full check");
  await see("Compared the data of m1, m3. Could not compare m1, m3 with m2,", "Full check");
});

test(
  "a frozen Go member is not healthy in the first sample that it misses",
  async () => {
    const { members } = await startCluster([REFERENCE, REFERENCE, REFERENCE]);
    // With the default timeout, a sample ends before the peers' connections time out.
    const { api } = await startConsole({ connect: [`--endpoints=${members[0].url}`] });
    await eventually(async () => assert.equal((await api("overview")).healthyVoters, 3));

    members[2].process.kill("SIGSTOP");
    const sample = await eventually(async () => {
      const sample = await api("overview");
      assert.equal(sample.members[2].status, null);
      return sample;
    });
    assert.notEqual(sample.members[2].role, "running");
    assert.ok(sample.healthyVoters < 3);
  },
  !REFERENCE && "OXETCD_REFERENCE",
);

test("what a restarted member has only found is dated as a bound, with seconds", async () => {
  const cluster = await startCluster([PROGRAMS, PROGRAMS, PROGRAMS]);
  await Promise.all(cluster.members.map(kill));
  for (const member of cluster.members.slice(0, 2)) restart(member);
  await eventually(() => cluster.ctl("put", "k", "v"));

  const { page, see, go } = await openPage((await startConsole(cluster)).url);
  await see(/since before .*\d\d:\d\d:\d\d$/, "Members");
  await go("events");
  const time = (text) => page.getByRole("row", { name: text }).locator(".time").textContent();
  assert.match(await time("m3 is unreachable"), /^before .*\d\d:\d\d:\d\d\s+over \d/);
  assert.doesNotMatch(await time("m1 started"), /before|over/);
});

test("a member that was only down is not listed as stalled after its restart", async () => {
  const cluster = await startCluster([PROGRAMS, PROGRAMS, PROGRAMS]);
  const { api } = await startConsole(cluster);
  const index = (await api("overview")).members.findIndex(({ role }) => role === "follower");
  const follower = cluster.members[index];
  const other = cluster.members.find((member) => member !== follower);

  // The leader counts a dead member as stalled once it has missed an entry for a while.
  await kill(follower);
  await eventually(() => cluster.ctl("put", "k", "v"));
  await eventually(async () => {
    const metrics = await (await fetch(`${other.url}/metrics`)).text();
    assert.match(metrics, /^oxetcd_member_stalled.*replication.* 1$/m);
  });

  restart(follower);
  await eventually(async () => {
    const { events, healthyVoters } = await api("overview");
    const seen = events.filter(({ seenBy }) => seenBy.includes(follower.name));
    assert.ok(healthyVoters === 3 && seen.some(({ kind }) => kind === "election"));
  });
  assert.doesNotMatch(JSON.stringify((await api("overview")).events), /stalled/);
});
