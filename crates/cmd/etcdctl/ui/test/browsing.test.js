// Histories, searches and sizes are complete and current, or say that they are not.
import assert from "node:assert/strict";
import { setUp, test } from "./cases.js";
import { PROGRAMS, REFERENCE, openPage, run, startCluster, startConsole } from "./harness.js";

for (const [server, programs] of [
  ["oxetcd", PROGRAMS],
  ["Go etcd", REFERENCE],
]) {
  test(
    `${server}: a history continues through a re-creation, and opens each value`,
    async () => {
      const { ctl, page, see, press, openKey } = await setUp({ k: "first" }, programs);
      ctl("put", "k", "second");
      ctl("del", "k");
      ctl("put", "other", "v");
      ctl("put", "k", "third");

      await openKey("k");
      await press("History");
      await see("may have existed before");
      await press("Look further back");
      await see(/^second$/, "Selection");
      await press("Look further back");
      await see("This is the whole history.");
      const headings = await page.locator("article h3").allTextContents();
      assert.deepEqual(
        headings.map((text) => text.match(/\d+/)[0]),
        ["6", "4", "3", "2"],
      );

      await page.getByRole("link", { name: "Open revision 3" }).click();
      await see("This is revision 3.");
      await see(/^second$/, "Selection");

      ctl("compact", "5");
      await openKey("k");
      await see(/^third$/, "Selection");
      await press("History");
      await press("Look further back");
      await see("Older revisions have been compacted.");
    },
    !programs && "OXETCD_REFERENCE",
  );
}

test("a history has both changes that one transaction makes to a key", async () => {
  const { members, page, see, press, openKey } = await setUp({ k: "first" });
  for (const writes of ["del k --from-key\nput k second", "put k third\ndel k --from-key"]) {
    run(`${PROGRAMS}/etcdctl`, [`--endpoints=${members[0].url}`, "txn"], `\n${writes}\n\n\n`);
  }

  await openKey("k");
  await press("History");
  await see("may have existed before");
  const headings = await page.locator("article h3").allTextContents();
  assert.deepEqual(
    headings.map((text) => text.match(/\d+(deleted|created|version)/)[0]),
    ["4deleted", "4version", "3created", "3deleted", "2created"],
  );
});

test("Enter repeats an unchanged search", async () => {
  const { ctl, page, see, go } = await setUp({ "match/1": "v" });
  await go("keys");
  await page.getByLabel("Search").pressSequentially("match\n");
  await see("match/1", "Key tree");

  ctl("put", "match/2", "v");
  await page.getByLabel("Search").press("Enter");
  await see("match/2", "Key tree");
});

test("a user who may not list all keys is pointed to the prefix field", async () => {
  const cluster = await startCluster([PROGRAMS]);
  for (const line of ["user add root:pw", "user add alice:pw", "auth enable"])
    cluster.ctl(...line.split(" "));

  const { see, go } = await openPage((await startConsole(cluster, "--user=alice:pw")).url);
  await go("keys");
  await see("enter their prefix in “Limit to a prefix”", "Key tree");
});

test("the rows of the storage table add up to its total", async () => {
  const pairs = Array.from({ length: 70 }, (_, n) => [`dir${n}/k`, "v"]);
  const { page, see, go } = await setUp(Object.fromEntries(pairs));
  await go("usage");
  await see("All others", "Storage by prefix");

  const counts = await page.locator("td[data-label=Keys]").allTextContents();
  assert.equal(
    counts.reduce((sum, text) => sum + Number(text), 0),
    70,
  );
});
