// Edits and imports store what the user has entered, and lose nothing silently.
import assert from "node:assert/strict";
import { chooseFile, setUp, test } from "./cases.js";

/** Returns the exact value of `key`. */
const valueOf = (ctl, key) => atob(JSON.parse(ctl("get", key, "-w", "json")).kvs[0].value);

async function paste(page, text) {
  await page.context().grantPermissions(["clipboard-read", "clipboard-write"]);
  await page.evaluate((text) => navigator.clipboard.writeText(text), text);
  await page.locator("textarea").press("Control+v");
}

async function save({ page, press }) {
  await press("Save");
  await page.getByRole("dialog").waitFor({ state: "detached" });
}

test("a pasted value keeps its CRLF line endings", async () => {
  const ui = await setUp();
  await ui.go("keys");
  await ui.press("New key");
  await ui.page.locator("[name=key]").fill("k");
  await paste(ui.page, "a\r\nb\r\n");
  await save(ui);
  assert.equal(valueOf(ui.ctl, "k"), "a\r\nb\r\n");
});

test("a value can be edited unless its line endings are mixed", async () => {
  const ui = await setUp({ crlf: "a\r\nb", mixed: "a\r\nb\n" });
  await ui.openKey("crlf");
  await ui.press("Edit");
  await ui.page.locator("textarea").press("Control+End");
  await ui.page.keyboard.type("\nc");
  await save(ui);
  assert.equal(valueOf(ui.ctl, "crlf"), "a\r\nb\r\nc");

  await ui.openKey("mixed");
  await ui.see("mixed", "Selection");
  assert.ok(await ui.page.getByRole("button", { name: "Edit" }).isDisabled());
});

test("a paste whose line endings will change says so", async () => {
  const { page, see, press, openKey } = await setUp({ k: "a\nb\n" });
  await openKey("k");
  await press("Edit");
  await paste(page, "c\r\n");
  await see("Every line will be stored with LF.");
});

test("a new key is stored as typed, unless escapes are selected", async () => {
  const ui = await setUp();
  const typed = ["/w/build\\x64", "/w/build\\x64\\bin", "/w/build\\x86"];
  await ui.go("keys");
  for (const key of typed) {
    await ui.press("New key");
    await ui.page.locator("[name=key]").fill(key);
    await save(ui);
  }
  assert.deepEqual(ui.ctl("get", "--prefix", "", "--keys-only").split(/\n+/), typed);

  // A prefix that is shown with escapes selects them.
  await ui.openKey("\xff/k");
  await ui.see("\\xff/k", "Selection");
  await ui.press("New key");
  await ui.page.keyboard.type("build\\x64");
  await ui.press("Save");
  await ui.see('\\x64 means "d"');
  await ui.page.locator("[name=key]").fill("\\xff/new");
  await save(ui);
  assert.ok((await ui.api("get", { key: btoa("\xff/new") })).kv);
});

test("Esc asks before it discards an edit", async () => {
  const { page, see, press, openKey } = await setUp({ k: "old" });
  const closed = () => page.getByRole("dialog").waitFor({ state: "detached" });
  await openKey("k");
  await press("Edit");
  await page.keyboard.press("Escape");
  await closed();

  await press("Edit");
  await page.locator("textarea").fill("new");
  for (let n = 0; n < 3; n++) await page.keyboard.press("Escape");
  await see("Discard your changes?");
  await press("Keep editing");
  assert.equal(await page.locator("textarea").inputValue(), "new");

  await page.keyboard.press("Escape");
  await press("Discard");
  await closed();
});

for (const [control, stop] of [
  ["Stop", ({ press }) => press("Stop")],
  ["Esc", ({ page }) => page.keyboard.press("Escape")],
]) {
  test(`an import shows its progress, and after ${control} what it has written`, async () => {
    const ui = await setUp();
    const kvs = Array.from({ length: 200 }, (_, n) => ({ key: btoa(`k${n}`), value: btoa("v") }));

    // Hold the second batch until the user has stopped the import.
    const stopped = Promise.withResolvers();
    let batches = 0;
    await ui.page.route("**/api", async (route) => {
      const isBatch = route.request().postDataJSON().action === "import";
      if (isBatch && ++batches === 2) await stopped.promise;
      await route.continue();
    });

    await ui.go("keys");
    await ui.press("Import");
    await chooseFile(ui.page, JSON.stringify({ kvs }));
    await ui.press("Import");
    await ui.see("Importing: 64 of 200 keys done");
    await stop(ui);
    stopped.resolve();

    await ui.see("Imported 128 keys. Not imported: 72 keys, from k128 on.");
    assert.equal(JSON.parse(ui.ctl("get", "--prefix", "", "-w", "json")).count, 128);
  });
}
