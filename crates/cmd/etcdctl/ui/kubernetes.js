// Decodes Kubernetes' protobuf storage format into the JSON form that kubectl shows. The schema is
// described in tools/kubernetes-schema.js.
import { toBase64, toBytes, toText } from "./format.js";
import { Reader } from "./vendor/libraries.js";

const MAGIC = "k8s\0";
export const isKubernetes = (bytes) => toText(bytes.subarray(0, MAGIC.length)) === MAGIC;

const time =
  (digits) =>
  ({ seconds, nanos = 0 }) => {
    if (seconds === undefined) return null;
    const fraction = digits ? `.${String(nanos).padStart(9, "0").slice(0, digits)}` : "";
    return `${new Date(seconds * 1000).toISOString().slice(0, 19)}${fraction}Z`;
  };

function embeddedJson(message) {
  const [raw] = Object.values(message);
  if (!raw) return null;
  try {
    return JSON.parse(toText(toBytes(raw)));
  } catch {
    return raw;
  }
}

/** The types whose JSON form is not an object with their fields. */
const CONVERSIONS = {
  "meta.k8s.io/v1.Time": time(0),
  "meta.k8s.io/v1.MicroTime": time(6),
  "meta.k8s.io/v1.FieldsV1": embeddedJson,
  "runtime.RawExtension": embeddedJson,
  "resource.Quantity": ({ string }) => string,
  "intstr.IntOrString": ({ type, intVal, strVal }) => (type ? strVal : intVal),
  "certificates.k8s.io/v1.ExtraValue": ({ items }) => items,
};

function readValue(schema, type, reader) {
  if (type === "bytes") return toBase64(reader.bytes());
  if (type === "int64") {
    const digits = reader.int64().toString();
    return Number.isSafeInteger(Number(digits)) ? Number(digits) : digits;
  }
  if (!schema[type]) return reader[type]();
  const message = readMessage(schema, schema[type], reader.bytes());
  return CONVERSIONS[type] ? CONVERSIONS[type](message) : message;
}

function readMessage(schema, fields, bytes) {
  const [reader, message] = [new Reader(bytes), {}];
  while (reader.pos < reader.len) {
    const tag = reader.uint32();
    const [name, type, mode] = fields[tag >>> 3] ?? [];
    if (!type) {
      // The object is from a Kubernetes version that has a field which the schema lacks.
      const start = reader.pos;
      reader.skipType(tag & 7);
      const raw = bytes.subarray(start, reader.pos);
      if (raw.some(Boolean)) (message[`(unknown field ${tag >>> 3})`] ??= []).push(toBase64(raw));
    } else if (mode === "map") {
      const entry = { 1: ["key", "string"], 2: ["value", type] };
      const { key, value } = readMessage(schema, entry, reader.bytes());
      // The map has no prototype, because a key may be `__proto__`.
      (message[name] ??= Object.create(null))[key] = value;
    } else {
      const value = readValue(schema, type, reader);
      if (mode === "list") (message[name] ??= []).push(value);
      else if (!name) Object.assign(message, value);
      else if (value || mode !== "omit") message[name] = value;
    }
  }
  return message;
}

/** Returns the object in `bytes`. Throws if they are malformed or the kind is unknown. */
export function decodeKubernetes(schema, bytes) {
  const envelope = { 1: ["", "runtime.TypeMeta"], 2: ["raw", "bytes"] };
  const {
    apiVersion,
    kind,
    raw = "",
  } = readMessage(schema, envelope, bytes.subarray(MAGIC.length));
  const fields = schema[`${apiVersion}.${kind}`];
  if (!fields) throw new Error(`unknown kind ${apiVersion} ${kind}`);
  return { apiVersion, kind, ...readMessage(schema, fields, toBytes(raw)) };
}
