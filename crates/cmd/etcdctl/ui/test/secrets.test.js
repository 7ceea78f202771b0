// Which values are hidden, and what an export says about them.
import assert from "node:assert/strict";
import { setUp, test } from "./cases.js";

test("the words that hide a key's value also hide a value with such a field", async () => {
  const hidden = [
    'password = "pw"',
    '{"client_secret":"pw"}',
    '{"nested":"{\\"apiKey\\":\\"pw\\"}"}',
    '{"name":"DB_PASSWORD","value":"pw"}',
    "export AUTH_TOKEN=pw",
    "users:\n- client-key-data: cHc=",
    "<Password>pw</Password>",
    "postgres://app:pw@db",
    '{"cache":"redis://:pw@cache:6379/0"}',
    "env:\n- name: DB_PASSWORD\n  value: pw",
    "app:pw@tcp(db:3306)/app",
    "mysql --password pw",
  ];
  const shown = [
    "The password policy has changed.",
    "postgres://app@db:5432/app",
    "https://example.com:8443/users/a@example.com",
    '{"url":"http://db:80","owner":"a@example.com"}',
    "://",
    "env:\n- name: DB_HOST\n  value: db",
    "app@tcp(db:3306)/app",
  ];
  const values = [...hidden, ...shown];
  const { api } = await setUp(Object.fromEntries(values.map((value, n) => [`k${n}`, value])));

  const { items } = await api("export", { prefix: "" });
  const sent = items.filter((kv) => kv.value !== null).map((kv) => atob(kv.value));
  assert.deepEqual(sent.sort(), shown.sort());
});

test("an export names the keys that it leaves out, and promises nothing of the rest", async () => {
  const { see, press, go } = await setUp({ "tokenizer/model": "bpe", plain: "v" });
  await go("keys");
  await press("Export");
  await see("the file may contain some in any case");
  await press("Export");
  await see("Exported 1 key. Left out 1 key that may hold a secret.");
  await see("tokenizer/model", "Left out");
});
