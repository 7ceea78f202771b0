// The pages for leases, users and roles.
import { usePages } from "./api.js";
import { count, duration, plural, showKey } from "./format.js";
import { html, useState } from "./vendor/libraries.js";
import { Badge, Bar, Card, KeyLink, More, ReadAt, Table } from "./widgets.js";

function List({ title, action, columns, note, empty }) {
  const [version, setVersion] = useState(0);
  const pages = usePages(action, {}, { version });
  const refresh = html`<${ReadAt} time=${pages.time} />
    <button onClick=${() => setVersion(version + 1)}>Refresh</button>`;
  return html` <${Card}
    title=${title}
    note=${pages.total !== undefined && note(pages)}
    actions=${refresh}
  >
    <${Table} rows=${pages.items} columns=${columns} /><${More} pages=${pages} empty=${empty} />
  <//>`;
}

const LEASES = {
  ID: ({ id }) => html`<code>${id}</code>`,
  Keys: ({ keys, keyCount }) =>
    html` ${keys.map((name) => html`<div><${KeyLink} name=${name} /></div>`)}
      <span class="muted"
        >${keyCount > keys.length ? `and ${count(keyCount - keys.length)} more` : keyCount === 0 && "None"}</span
      >`,
  ">Granted": ({ grantedTtl }) => duration(grantedTtl),
  ">Remaining": ({ ttl }) => duration(ttl),
  "": ({ ttl, grantedTtl }) => html`<${Bar} solid=${ttl / grantedTtl} />`,
};

export const Leases = () =>
  html` <${List}
    title="Active leases"
    action="leases"
    columns=${LEASES}
    note=${({ total }) => plural(total, "lease")}
    empty="There are no leases."
  />`;

function range({ key, end, isPrefix }) {
  if (!end) return showKey(key);
  if (atob(end) === "\0")
    return atob(key) <= "\0" ? "all keys" : `${showKey(key)} and all later keys`;
  return isPrefix ? `prefix ${showKey(key)}` : `[${showKey(key)}, ${showKey(end)})`;
}

const Name = ({ name }) => html`<b>${name}</b>`;
const USERS = { User: Name, Roles: ({ roles }) => roles.join(", ") || "None" };
const ROLES = {
  Role: Name,
  Permissions: ({ name, permissions }) => {
    if (name === "root") return "Full access";
    if (permissions.length === 0) return "None";
    return permissions.map(
      (permission) =>
        html`<div class="permission">
          <${Badge}>${permission.access}<//><span class="key">${range(permission)}</span>
        </div>`,
    );
  },
};
const authState = ({ enabled }) =>
  enabled
    ? "Authentication is enabled"
    : "Authentication is disabled, so every client has full access";

export const Access = () =>
  html` <${List}
      title="Users"
      action="users"
      columns=${USERS}
      note=${authState}
      empty="There are no users. Add one with etcdctl user add NAME."
    />
    <${List}
      title="Roles"
      action="roles"
      columns=${ROLES}
      note=${({ total }) => plural(total, "role")}
      empty="There are no roles. Add one with etcdctl role add NAME."
    />`;
