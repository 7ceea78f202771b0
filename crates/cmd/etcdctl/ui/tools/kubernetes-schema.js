// Generates vendor/kubernetes.json, which maps protobuf field numbers to JSON names. Needs Go.
//
// The format is { "apps/v1.Deployment": { NUMBER: [NAME, TYPE, MODE] } }. An empty name inlines the
// field. MODE is "list", "map", or "omit" for a field whose zero value is left out of the JSON.
// Numbers and types come from generated.proto; names and "omit" come from the Go struct tags.
import { execFileSync } from "node:child_process";
import { readFileSync, readdirSync, writeFileSync } from "node:fs";
import { dirname, join } from "node:path";
import protobuf from "protobufjs";

const VERSION = "v0.38.0";
const MODULES = ["api", "apimachinery", "kube-aggregator"];

const root = new protobuf.Root();
const packages = new Map();
for (const module of MODULES) {
  const { Dir } = JSON.parse(
    execFileSync("go", ["mod", "download", "-json", `k8s.io/${module}@${VERSION}`]),
  );
  for (const path of readdirSync(Dir, { recursive: true }).sort()) {
    if (!path.endsWith("generated.proto") || /testapigroup/.test(path)) continue;
    const dir = join(Dir, dirname(path));
    const { package: name } = protobuf.parse(readFileSync(join(Dir, path), "utf8"), root, {
      keepCase: true,
    });
    const files = readdirSync(dir).filter((file) => /(?<!_test|\.pb)\.go$/.test(file));
    const source = files.map((file) => readFileSync(join(dir, file), "utf8")).join("\n");
    const group = source.match(/GroupName\s+= "(.*)"/)?.[1];
    const apiVersion = [group, name.split(".").at(-1)].filter(Boolean).join("/");
    packages.set(root.lookup(`.${name}`), { apiVersion, source });
  }
}

// The generated.proto of this type omits the field that its Go code writes.
root
  .lookupType("k8s.io.apimachinery.pkg.apis.meta.v1.FieldsV1")
  .add(new protobuf.Field("Raw", 1, "bytes"));

const nameOf = (type) => `${packages.get(type.parent).apiVersion}.${type.name}`;
const lines = [];
for (const [namespace, { source }] of packages) {
  for (const type of namespace.nestedArray.filter((type) => type.fieldsArray)) {
    const struct =
      source.match(new RegExp(`^type ${type.name} struct \\{\n.*?^\\}`, "ms"))?.[0] ?? "";
    const fields = {};
    for (const field of type.fieldsArray) {
      const tagged = new RegExp(`^\t([^/\`\n]*)\`.*protobuf:"\\w+,${field.id}[,"].*`, "m");
      const [line = "", declaration = ""] = struct.match(tagged) ?? [];
      const [name, ...options] = (line.match(/json:"([^"]*)"/)?.[1] ?? field.name).split(",");
      const omit = options.includes("omitempty") && !declaration.includes("*");
      const mode = field.map ? ["map"] : field.repeated ? ["list"] : omit ? ["omit"] : [];
      const { resolvedType } = field.resolve();
      fields[field.id] = [
        name === "-" ? field.name : name,
        resolvedType ? nameOf(resolvedType) : field.type,
        ...mode,
      ];
    }
    lines.push(`"${nameOf(type)}":${JSON.stringify(fields)}`);
  }
}
writeFileSync("vendor/kubernetes.json", `{\n${lines.join(",\n")}\n}\n`);
