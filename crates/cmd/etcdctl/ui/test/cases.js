// What the test files share. Importing it closes the browser after a file's last test.
import assert from "node:assert/strict";
import { after, test as baseTest } from "node:test";
import {
  PROGRAMS,
  browser,
  incidents,
  openPage,
  startCluster,
  startConsole,
  stopAll,
} from "./harness.js";

after(() => browser.close());

/** Defines a test that cleans up after itself. It is skipped if `missing` names a prerequisite. */
export function test(name, body, missing) {
  baseTest(name, { skip: missing && `SKIPPED: needs ${missing}` }, async () => {
    try {
      await body();
    } finally {
      await Promise.all(browser.contexts().map((context) => context.close()));
      stopAll();
      assert.deepEqual(incidents.splice(0), []);
    }
  });
}

/** Starts one member and a writable console, writes `pairs`, and opens the page. */
export async function setUp(pairs = {}, programs = PROGRAMS) {
  const cluster = await startCluster([programs], { flags: ["--max-txn-ops=20000"] });
  const ui = await startConsole(cluster, "--write");
  await ui.api("import", {
    pairs: Object.entries(pairs).map((pair) => pair.map(btoa)),
    overwrite: true,
  });
  return { ...cluster, ...ui, ...(await openPage(ui.url)) };
}

/** Returns the connection settings of `cluster` with only its first endpoint. */
export const onlyFirst = ({ members, connect }) => ({
  connect: [`--endpoints=${members[0].url}`, ...connect.slice(1)],
});

/** Responds to all further API requests of `page` with the overview `json`. */
export const serveSample = (page, json) => page.route("**/api", (route) => route.fulfill({ json }));

/** Selects a file with the contents `text` in the import dialog. */
export const chooseFile = (page, text) =>
  page
    .getByLabel("File")
    .setInputFiles({ name: "keys.json", mimeType: "application/json", buffer: Buffer.from(text) });
