package main

import (
	"bytes"
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"encoding/pem"
	"fmt"
	mathrand "math/rand/v2"
	"os"
	"slices"
	"strings"
)

const (
	host       = "etcd.test"
	serverAuth = "1.3.6.1.5.5.7.3.1"
	clientAuth = "1.3.6.1.5.5.7.3.2"
	anyUsage   = "2.5.29.37.0"
	anyPolicy  = "2.5.29.32.0"
	policyA    = "1.2.3.1"
	policyB    = "1.2.3.2"
)

var root = ca("root", nil)

type variant struct {
	name  string
	apply option
}

// catalog collects the variants of all groups, from which random chains are composed.
var catalog []variant

func certs(all ...*cert) []*cert { return all }

// both records a chain as a client's and as a server's.
func both(name string, roots []*cert, chain ...*cert) {
	scenario{roots: roots, chain: chain}.record(name)
	scenario{roots: roots, chain: chain, host: host}.record(name)
}

func client(name string, trusted *cert, chain ...*cert) {
	scenario{roots: certs(trusted), chain: chain}.record(name)
}

// everywhere applies each variant to the root, the intermediate and the leaf of a chain in turn.
func everywhere(variants ...variant) {
	catalog = append(catalog, variants...)
	for _, v := range variants {
		for position, role := range []string{"root", "intermediate", "leaf"} {
			options := []option{unchanged, unchanged, unchanged}
			options[position] = v.apply
			top := ca("root", nil, options[0])
			middle := ca("intermediate", top, options[1])
			both(role+": "+v.name, certs(top), leaf(middle, options[2]), middle)
		}
	}
}

// onLeaf applies each variant to a client certificate.
func onLeaf(variants ...variant) {
	catalog = append(catalog, variants...)
	for _, v := range variants {
		client("leaf: "+v.name, root, leaf(root, v.apply))
	}
}

func issuers() {
	everywhere(
		variant{"unchanged", unchanged},
		variant{"CA:FALSE", basicConstraints()},
		variant{"CA:TRUE", basicConstraints(asn1True)},
		variant{"explicit CA:FALSE with pathlen", basicConstraints(asn1False, integer(3))},
		variant{"no basic constraints", noBasicConstraints},
		variant{"pathlen:0", pathLen(0)},
		variant{"pathlen:1", pathLen(1)},
		variant{"pathlen:300", pathLen(300)},
		variant{"pathlen:-1", pathLen(-1)},
		variant{"version 1", version1},
		variant{"version 2 with extensions", version2},
		variant{"unknown critical extension", extension("1.2.3.4", true, null)},
		variant{"unknown extension", extension("1.2.3.4", false, null)},
		variant{"wrong signing key", func(c *cert) { c.issuerKey = namedKey("stranger") }},
	)
	notCA := ca("root", nil, basicConstraints())
	client("CN=root signed by a trusted CA:FALSE certificate", notCA, issue("root", notCA, withKey(namedKey("user"))))
	own := leaf(root)
	both("trusted leaf", certs(own), own)
	both("trusted leaf with its issuer", certs(own), own, root)
	both("sibling of a trusted leaf", certs(own), leaf(root, withSerial(2)))
	both("signed by a trusted leaf", certs(own), issue("user", own, altNames(dns(host))), own)
	both("signed by an ordinary leaf", certs(root), issue("user", own, altNames(dns(host))), own)
	for _, v := range []variant{
		{"plain", unchanged}, {"CA", basicConstraints(asn1True)}, {"expired", expired},
		{"server only", extKeyUsage(serverAuth)}, {"critical extension", extension("1.2.3.4", true, null)},
	} {
		self := leaf(nil, v.apply)
		both("trusted self-signed leaf: "+v.name, certs(self), self)
		both("untrusted self-signed leaf: "+v.name, certs(root), self)
	}

	middle := ca("intermediate", root)
	below := leaf(middle)
	client("missing intermediate", root, below)
	client("trusted intermediate", middle, below)
	client("root is presented", root, below, middle, root)
	client("unordered and repeated", root, below, root, middle, own, middle)
	client("presented root is not trusted", ca("other", nil), below, middle, root)
	client("unparsable extra certificate", root, own, &cert{der: seq(null)})
	client("expired and renewed intermediate", root, below, ca("intermediate", root, expired), middle)
	both("expired and renewed root", certs(ca("root", nil, expired), root), own)
	both("two roots with one name", certs(ca("root", nil, withKey(namedKey("old"))), root), own)
	both("one of two roots is for clients", certs(ca("root", nil, extKeyUsage(clientAuth)), root), own)
	client("issuer name in another string type", root,
		leaf(root, func(c *cert) { c.issuer = seq(commonName(text(19, "root"))) }))
	client("key identifiers differ", ca("root", nil, extension("2.5.29.14", false, text(4, "a"))),
		leaf(root, extension("2.5.29.35", false, seq(text(0x80, "b")))))
	rolled := ca("root", root, withKey(namedKey("new")))
	client("self-issued intermediate", root, leaf(rolled), rolled)
	client("self-issued intermediate under pathlen:0", ca("root", nil, pathLen(0)), leaf(rolled), rolled)
	a, b := ca("a", ca("b", nil)), ca("b", ca("a", nil))
	client("cross-signed loop", root, leaf(a), a, b)
	client("cross-signed loop with an exit", root, leaf(a), a, b, ca("b", root))

	deep := certs(root)
	for i := range 12 {
		deep = slices.Insert(deep, 0, ca(fmt.Sprint(i), deep[0]))
	}
	deep = slices.Insert(deep, 0, leaf(deep[0]))
	client("12 intermediates", root, deep...)
	client("12 intermediates under pathlen:11", ca("root", nil, pathLen(11)), deep...)
	client("12 intermediates under pathlen:12", ca("root", nil, pathLen(12)), deep...)

	// Certificates with one name and key but different SANs can all follow each other.
	maze := certs(leaf(a))
	for i := range 6 {
		maze = append(maze, ca("a", nil, altNames(dns(fmt.Sprint(i)))))
	}
	client("too many candidates", root, maze...)
	client("exit after too many candidates", root, append(maze, ca("a", root))...)
	client("exit before too many candidates", root, slices.Insert(maze, 1, ca("a", root))...)
}

func validity() {
	everywhere(variant{"expired", expired}, variant{"not yet valid", notBefore(0x17, "300101000001Z")})
	for _, s := range []string{
		"300101000000Z", "491231235959Z", "500101000000Z", "4001010000Z", "400101000000+0100", "400101000000+0000",
		"400101000000", "400230000000Z", "400101000060Z", "400101240000Z", "400101000000-2500", "400101000000Z0",
	} {
		onLeaf(variant{"UTCTime " + s, notAfter(0x17, s)})
	}
	for _, s := range []string{"99991231235959Z", "20400101000000Z", "20400101000000.5Z", "204001010000Z"} {
		onLeaf(variant{"GeneralizedTime " + s, notAfter(0x18, s)})
	}
	onLeaf(
		variant{"valid from now", notBefore(0x17, "300101000000Z")},
		variant{"valid since 1950", notBefore(0x17, "500101000000Z")},
		variant{"valid since year 1", notBefore(0x18, "00010101000000Z")},
	)
	// This is not in the catalog, because messages print such a time in its own zone in Go and in UTC here.
	client("valid from now in another zone", root, leaf(root, notBefore(0x17, "300101020000+0200")))
}

func usages() {
	everywhere(
		variant{"keyCertSign", keyUsage(0x04)},
		variant{"digitalSignature", keyUsage(0x80)},
		variant{"decipherOnly", keyUsage(0, 0x80)},
		variant{"empty key usage", keyUsage()},
		variant{"serverAuth", extKeyUsage(serverAuth)},
		variant{"clientAuth", extKeyUsage(clientAuth)},
		variant{"serverAuth and clientAuth", extKeyUsage(serverAuth, clientAuth)},
		variant{"anyExtendedKeyUsage", extKeyUsage(anyUsage)},
		variant{"unknown usage", extKeyUsage("1.2.3.4")},
		variant{"server gated crypto", extKeyUsage("2.16.840.1.113730.4.1")},
		variant{"empty extended key usage", extKeyUsage()},
	)
}

func hostnames() {
	for _, group := range []struct {
		name  []byte
		hosts []string
	}{
		{dns("*.etcd"), []string{"etcd-2.etcd", "ETCD-2.Etcd.", "etcd", "a.b.etcd", ".etcd", "*.etcd", "a_b.etcd", "-a.etcd", "a-.etcd"}},
		{dns("*.etcd.svc"), []string{"a.etcd.svc", "1.etcd.svc", "etcd.svc", "a.xetcd.svc"}},
		{dns("*"), []string{"etcd", "*"}},
		{dns("*.*.test"), []string{"a.b.test", "*.*.test"}},
		{dns("etcd*.test"), []string{"etcd1.test"}},
		{dns("a.*.test"), []string{"a.b.test"}},
		{dns("Etcd.Test"), []string{"etcd.test", "etcd.test.", "etcd.test..", "xetcd.test"}},
		{dns("etcd.test."), []string{"etcd.test", "etcd.test."}},
		{dns("etcd.1"), []string{"etcd.1"}},
		{dns("etcd:2379"), []string{"etcd:2379", "etcd"}},
		{dns("etcd.test\x00.evil"), []string{"etcd.test"}},
		{dns(""), []string{"etcd", "."}},
		{dns("127.0.0.1"), []string{"127.0.0.1"}},
		{dns("*.0.0.1"), []string{"127.0.0.1"}},
		{ip("127.0.0.1"), []string{"127.0.0.1", "127.0.0.2", "::ffff:127.0.0.1", "[127.0.0.1]", "127.0.0.01", "localhost"}},
		{ip("::ffff:10.0.0.1"), []string{"10.0.0.1", "::1"}},
		{ip("fe80::1"), []string{"fe80::1", "[FE80:0::1]", "fe80::1%eth0"}},
		{slices.Concat(dns("not a name"), dns(""), dns("etcd.test")), []string{"etcd.test", "other"}},
		{bytes.Repeat(dns("a"), 100), []string{"b"}},
		{email("etcd@etcd.test"), []string{"etcd.test"}},
	} {
		named := leaf(root, altNames(group.name))
		for _, h := range group.hosts {
			name := fmt.Sprintf("SAN %.40q", group.name[2:])
			scenario{roots: certs(root), chain: certs(named), host: h}.record(name)
			scenario{roots: certs(root), chain: certs(named), allow: "host=" + h}.record(name)
		}
	}
	for _, cn := range []string{"etcd.test", "*.test", "other"} {
		both("host only in CN "+cn, certs(root), issue(cn, root))
		both("CN beside an IP SAN "+cn, certs(root), issue(cn, root, altNames(ip("10.0.0.1"))))
	}
}

func subjects() {
	cn := func(tag byte, s string) []byte { return commonName(text(tag, s)) }
	attribute := func(id string, value []byte) []byte { return seq(oid(id), value) }
	for _, s := range []struct {
		name string
		rdns []byte
	}{
		{"UTF8String", cn(12, "root")},
		{"UTF8String, non-ASCII", cn(12, "rööt")},
		{"UTF8String, invalid", cn(12, "root\xff")},
		{"UTF8String with NUL", cn(12, "root\x00x")},
		{"PrintableString", cn(19, "root")},
		{"PrintableString with * and &", cn(19, "*&")},
		{"PrintableString with _", cn(19, "a_b")},
		{"IA5String", cn(22, "root")},
		{"IA5String, non-ASCII", cn(22, "rööt")},
		{"T61String", cn(20, "root")},
		{"T61String, Latin-1", cn(20, "r\xf6\xf6t")},
		{"T61String, UTF-8 bytes", cn(20, "rööt")},
		{"NumericString", cn(18, "1 2")},
		{"NumericString with letters", cn(18, "root")},
		{"BMPString whose bytes spell root", cn(30, "root")},
		{"BMPString", cn(30, "\x00r\x00o\x00o\x00t")},
		{"BMPString, terminated", cn(30, "\x00r\x00o\x00o\x00t\x00\x00")},
		{"BMPString, odd length", cn(30, "\x00r\x00")},
		{"BMPString, surrogates", cn(30, "\xd8\x3d\xde\x00")},
		{"BMPString, noncharacter", cn(30, "\xff\xfe")},
		{"UniversalString", cn(28, "\x00\x00\x00r")},
		{"VisibleString", cn(26, "root")},
		{"OCTET STRING", cn(4, "root")},
		{"upper case", cn(12, "ROOT")},
		{"empty subject", nil},
		{"empty RDN", tlv(0x31)},
		{"root first", slices.Concat(cn(12, "root"), cn(12, "user"))},
		{"root last", slices.Concat(cn(12, "user"), cn(12, "root"))},
		{"root, then empty", slices.Concat(cn(12, "root"), cn(12, ""))},
		{"root, then Latin-1", slices.Concat(cn(12, "root"), cn(20, "\xf6"))},
		{"unsorted set, root first", tlv(0x31, attribute("2.5.4.3", text(12, "root")), attribute("2.5.4.3", text(12, "a")))},
		{"unsorted set, root last", tlv(0x31, attribute("2.5.4.3", text(12, "user1")), attribute("2.5.4.3", text(12, "root")))},
		{"organization only", tlv(0x31, attribute("2.5.4.10", text(12, "root")))},
		{"other attribute is no string", slices.Concat(cn(12, "root"), tlv(0x31, attribute("2.5.4.45", bitString(nil))))},
	} {
		named := certs(leaf(root, withSubject(s.rdns)))
		catalog = append(catalog, variant{s.name, withSubject(s.rdns)})
		scenario{roots: certs(root), chain: named}.record("subject: " + s.name)
		scenario{roots: certs(root), chain: named, allow: "cn=root"}.record("subject: " + s.name)
	}
	for _, allow := range []string{"cn=leaf", "cn=other"} {
		scenario{roots: certs(root), chain: certs(leaf(root)), host: host, allow: allow}.record("allowed CN of a server")
	}
}

func nameConstraints() {
	directory := tlv(0xa4, distinguished("x"))
	everywhere(
		variant{"permits test", permit(dns("test"))},
		variant{"permits other", permit(dns("other"))},
		variant{"excludes test", exclude(dns("test"))},
		variant{"critical directory constraint", permit(directory)},
		variant{"non-critical directory constraint", extension("2.5.29.30", false, seq(subtrees(0xa0, directory)))},
	)
	for _, group := range []struct{ bases, names [][]byte }{
		{
			[][]byte{dns("a.test"), dns(".a.test"), dns(""), dns("B.A.test")},
			[][]byte{dns("a.test"), dns("b.A.test"), dns("ba.test"), dns("*.a.test"), dns("*.test"), dns("a..test"), ip("10.0.0.1"), uri("urn:x")},
		},
		{
			[][]byte{network("10.0.0.0", "255.0.0.0"), network("0.0.0.0", "0.0.0.0"), network("fd00::", "ff00::"), network("::", "::")},
			[][]byte{ip("10.1.2.3"), ip("11.0.0.1"), ip("::ffff:10.1.2.3"), ip("fd00::1"), dns("a.test")},
		},
		{
			[][]byte{email("a.test"), email(".a.test"), email("u@A.test")},
			[][]byte{email("u@a.test"), email("U@a.test"), email(`"u"@A.TEST`), email("u@b.a.test"), email("u..v@a.test"), email("none")},
		},
		{
			[][]byte{uri("a.test"), uri(".a.test")},
			[][]byte{uri("spiffe://a.test/x"), uri("https://u@b.a.test:1/"), uri("https://b.test"), uri("https://10.0.0.1"), uri("https://[::1]:1")},
		},
	} {
		for _, base := range group.bases {
			for _, v := range []variant{{"permit", permit(base)}, {"exclude", exclude(base)}} {
				constrained := ca("root", nil, v.apply)
				catalog = append(catalog, v)
				for _, name := range group.names {
					catalog = append(catalog, variant{"SAN", altNames(name)})
					client(fmt.Sprintf("%s %q for %q", v.name, base[2:], name[2:]), constrained, leaf(root, altNames(name)))
				}
			}
		}
	}
	for _, base := range [][]byte{
		dns("test."), dns("."), dns("a b"), network("10.0.0.0", "255.0.255.0"), ip("10.0.0.1"), uri("10.0.0.1"), email("@a"),
	} {
		client(fmt.Sprintf("malformed constraint %q", base[2:]), ca("root", nil, exclude(base)), leaf(root))
	}
	client("empty constraints", ca("root", nil, permit()), leaf(root))
	constrained := ca("root", nil, permit(dns("test"), dns("example")))
	client("constraints ignore the CN", constrained, issue("other.org", root))
	client("one of two names is permitted", constrained, leaf(root, altNames(dns("a.example"), dns("a.org"))))
	named := ca("intermediate", root, altNames(dns("a.org")))
	client("constraints cover intermediates", constrained, leaf(named), named)
	wider := ca("intermediate", root, permit(dns("org")))
	client("an intermediate cannot widen constraints", constrained, leaf(wider, altNames(dns("a.org"))), wider)
}

func policies() {
	require := policyConstraints(0, 9)
	everywhere(
		variant{"requires a policy", require},
		variant{"requires a policy after two certificates", policyConstraints(2, 9)},
		variant{"critical policies", extension("2.5.29.32", true, seq(seq(oid(policyA))))},
	)
	leaves := []variant{
		{"no policy", unchanged}, {"A", assertPolicies(policyA)}, {"B", assertPolicies(policyB)}, {"any", assertPolicies(anyPolicy)},
	}
	for _, v := range []struct {
		name         string
		upper, lower option
	}{
		{"A, A", all(require, assertPolicies(policyA)), assertPolicies(policyA)},
		{"A, none", all(require, assertPolicies(policyA)), unchanged},
		{"any, any", all(require, assertPolicies(anyPolicy)), assertPolicies(anyPolicy)},
		{"any inhibited", all(require, assertPolicies(anyPolicy), inhibitAnyPolicy(0)), assertPolicies(anyPolicy)},
		{"any inhibited later", all(require, assertPolicies(anyPolicy), inhibitAnyPolicy(1)), assertPolicies(anyPolicy)},
		{"A mapped to B", all(require, assertPolicies(policyA)), all(assertPolicies(policyA), mapPolicy(policyA, policyB))},
		{"mapping inhibited", all(policyConstraints(0, 0), assertPolicies(policyA)), all(assertPolicies(policyA), mapPolicy(policyA, policyB))},
		{"mapping to any", assertPolicies(policyA), all(assertPolicies(policyA), mapPolicy(policyA, anyPolicy))},
	} {
		upper := ca("upper", root, v.upper)
		lower := ca("lower", upper, v.lower)
		catalog = append(catalog, variant{v.name, v.upper}, variant{v.name, v.lower})
		for _, l := range leaves {
			catalog = append(catalog, l)
			client("policies "+v.name+"; leaf "+l.name, root, leaf(lower, l.apply), lower, upper)
		}
	}
}

func algorithms() {
	pkcs1 := func(n int) []byte { return oid(fmt.Sprint("1.2.840.113549.1.1.", n)) }
	pss := func(hash crypto.Hash, id, salt int) option {
		digest := seq(oid(fmt.Sprint("2.16.840.1.101.3.4.2.", id)), null)
		parameters := seq(tlv(0xa0, digest), tlv(0xa1, seq(pkcs1(8), digest)), tlv(0xa2, integer(salt)))
		return signedWith(&rsa.PSSOptions{Hash: hash, SaltLength: salt}, pkcs1(10), parameters)
	}
	rsaSHA256 := signedWith(crypto.SHA256, pkcs1(11), null)
	for _, bits := range []int{1024, 2048} {
		key := withKey(must(rsa.GenerateKey(rand.Reader, bits)))
		issuer := ca("root", root, key)
		client(fmt.Sprintf("RSA-%d leaf", bits), root, leaf(root, key))
		for _, v := range []variant{
			{"MD5", signedWith(crypto.MD5, pkcs1(4), null)},
			{"SHA-1", signedWith(crypto.SHA1, pkcs1(5), null)},
			{"SHA-224", signedWith(crypto.SHA224, pkcs1(14), null)},
			{"SHA-256", rsaSHA256},
			{"SHA-256 without parameters", signedWith(crypto.SHA256, pkcs1(11))},
			{"SHA-384", signedWith(crypto.SHA384, pkcs1(12), null)},
			{"SHA-512", signedWith(crypto.SHA512, pkcs1(13), null)},
			{"mislabeled hash", signedWith(crypto.SHA256, pkcs1(12), null)},
			{"labeled as ECDSA", signedWith(crypto.SHA256, oid("1.2.840.10045.4.3.2"))},
			{"PSS SHA-256", pss(crypto.SHA256, 1, 32)},
			{"PSS SHA-384", pss(crypto.SHA384, 2, 48)},
			{"PSS with a short salt", pss(crypto.SHA256, 1, 20)},
		} {
			client(fmt.Sprintf("RSA-%d CA, %s", bits, v.name), issuer, leaf(issuer, v.apply))
		}
		legacy := ca("root", nil, key, signedWith(crypto.SHA1, pkcs1(5), null))
		client(fmt.Sprintf("RSA-%d root that is self-signed with SHA-1", bits), legacy, leaf(legacy, rsaSHA256))
	}

	// Go only signs with such a small key when told to.
	os.Setenv("GODEBUG", "rsa1024min=0")
	weak := ca("root", root, withKey(must(rsa.GenerateKey(rand.Reader, 768))))
	weaklySigned := leaf(weak, rsaSHA256)
	os.Unsetenv("GODEBUG")
	client("RSA-768 CA", weak, weaklySigned)
	huge := seq(tlv(2, bytes.Repeat([]byte{0x7f}, 1025)), integer(65537))
	both("RSA key above 8192 bits", certs(root), leaf(root),
		ca("huge", root, func(c *cert) { c.spki = seq(seq(pkcs1(1), null), bitString(huge)) }))

	for _, curve := range []elliptic.Curve{elliptic.P224(), elliptic.P256(), elliptic.P384(), elliptic.P521()} {
		issuer := ca("root", root, withKey(must(ecdsa.GenerateKey(curve, rand.Reader))))
		for i, hash := range []crypto.Hash{crypto.SHA1, crypto.SHA256, crypto.SHA384, crypto.SHA512} {
			algorithm := oid("1.2.840.10045.4." + []string{"1", "3.2", "3.3", "3.4"}[i])
			client(fmt.Sprint(curve.Params().Name, " CA, ", hash), issuer, leaf(issuer, signedWith(hash, algorithm)))
		}
	}
	point := func(curve string, form byte) []byte {
		return seq(seq(oid("1.2.840.10045.2.1"), oid(curve)), bitString(append([]byte{form}, make([]byte, 64)...)))
	}
	for _, key := range []struct {
		name string
		spki []byte
	}{
		{"secp256k1", point("1.3.132.0.10", 4)},
		{"point off the curve", point("1.2.840.10045.3.1.7", 4)},
		{"compressed point", point("1.2.840.10045.3.1.7", 2)},
		{"Ed448", seq(seq(oid("1.3.101.113")), bitString(make([]byte, 57)))},
		{"short Ed25519", seq(seq(oid("1.3.101.112")), bitString(make([]byte, 31)))},
		{"RSA without NULL", seq(seq(pkcs1(1)), bitString(seq(integer(77), integer(3))))},
		{"RSA with an even exponent", seq(seq(pkcs1(1), null), bitString(seq(integer(77), integer(4))))},
	} {
		other := ca("other", root, func(c *cert) { c.spki = key.spki })
		scenario{roots: certs(other, root), chain: certs(leaf(root))}.record("unused root: " + key.name)
	}
	onLeaf(variant{"Ed25519 with parameters", signedWith(crypto.Hash(0), oid("1.3.101.112"), null)})
}

func encodings() {
	serial := func(b ...byte) option { return func(c *cert) { c.serial = tlv(2, b) } }
	raw := func(e []byte) option { return func(c *cert) { c.extensions = append(c.extensions, e) } }
	otherName := tlv(0xa0, oid("1.2.3"), tlv(0xa0, text(12, "x")))
	access := seq(seq(oid("1.3.6.1.5.5.7.48.1"), uri("http://a")))
	onLeaf(
		variant{"serial 0", serial(0)},
		variant{"negative serial", serial(0x80)},
		variant{"padded serial", serial(0, 1)},
		variant{"32-byte serial", serial(bytes.Repeat([]byte{1}, 32)...)},
		variant{"explicit version 1", func(c *cert) { c.version = tlv(0xa0, integer(0)) }},
		variant{"version 4", func(c *cert) { c.version = tlv(0xa0, integer(3)) }},
		variant{"unique IDs", func(c *cert) { c.uniqueIDs = slices.Concat(text(0x81, "\x00a"), text(0x82, "\x00b")) }},
		variant{"field after the extensions", func(c *cert) { c.trailer = null }},
		variant{"trailing data", func(c *cert) { c.editDER = func(der []byte) []byte { return append(der, 0) } }},
		variant{"algorithms differ", func(c *cert) {
			c.editSigned = func(der []byte) []byte { return bytes.Replace(der, oid("1.3.101.112"), oid("1.3.101.113"), 1) }
		}},
		variant{"duplicate SAN extension", raw(seq(oid("2.5.29.17"), tlv(4, seq(dns("b")))))},
		variant{"explicitly non-critical", raw(seq(oid("1.2.3"), asn1False, tlv(4)))},
		variant{"BER boolean", raw(seq(oid("1.2.3"), []byte{1, 1, 1}, tlv(4)))},
		variant{"extension ID with a large arc", extension("2.25.4294967296", false, null)},
		variant{"policy ID with a large arc", assertPolicies("2.25.329800735698586629295641978511506172918")},
		variant{"duplicate policy", assertPolicies(policyA, policyA)},
		variant{"no SAN", noAltNames},
		variant{"empty SAN", altNames()},
		variant{"otherName", altNames(otherName)},
		variant{"critical SAN", extension("2.5.29.17", true, seq(dns(host)))},
		variant{"critical SAN with only otherName", extension("2.5.29.17", true, seq(otherName))},
		variant{"non-ASCII DNS name", altNames(dns("ö.test"))},
		variant{"5-byte IP address", altNames(text(0x87, "12345"))},
		variant{"critical subject key ID", extension("2.5.29.14", true, text(4, "a"))},
		variant{"critical authority key ID", extension("2.5.29.35", true, seq())},
		variant{"authority info access", extension("1.3.6.1.5.5.7.1.1", false, access)},
		variant{"critical authority info access", extension("1.3.6.1.5.5.7.1.1", true, access)},
		variant{"critical CRL distribution points", extension("2.5.29.31", true, seq(seq(tlv(0xa0, tlv(0xa0, uri("http://a"))))))},
		variant{"relative CRL distribution point", extension("2.5.29.31", false, seq(seq(tlv(0xa0, tlv(0xa1)))))},
		variant{"critical issuer alternative name", extension("2.5.29.18", true, seq(dns("a")))},
		variant{"key usage with stray bits", extension("2.5.29.15", false, tlv(3, []byte{7, 0x81}))},
	)
	for _, id := range []int{14, 15, 17, 18, 19, 30, 31, 32, 33, 35, 36, 37, 54} {
		onLeaf(variant{fmt.Sprint("malformed extension ", id), extension(fmt.Sprint("2.5.29.", id), false, null)})
	}
	for _, u := range []string{
		"spiffe://cluster.local/ns/a/sa/b", "urn:uuid:1%", "", "a b", ":a", "1:a", "http://a b", "http://a:b", "http://a.",
		"http://a/%zz", "http://a?%zz", "http://a#%zz", "http://[::1", "http://[a]", "http://a:1:2", "x://a:1:2", "http://u u@a",
	} {
		onLeaf(variant{"URI " + u, altNames(uri(u))})
	}
}

func bundles() {
	block := func(label string, der []byte) string {
		return string(pem.EncodeToMemory(&pem.Block{Type: label, Bytes: der}))
	}
	good := block("CERTIFICATE", root.der)
	lines := strings.SplitAfter(good, "\n")
	for _, b := range [][2]string{
		{"empty", ""},
		{"text around blocks", "Bag Attributes\n\xff\xfe\n" + good + "subject=CN: x\n" + good + "end"},
		{"CRLF", strings.ReplaceAll(good, "\n", "\r\n")},
		{"trailing blanks", strings.ReplaceAll(good, "\n", " \t\n")},
		{"indented body", lines[0] + "  " + strings.Join(lines[1:], "")},
		{"indented block", " " + good},
		{"no final newline", strings.TrimSpace(good)},
		{"no newline between blocks", strings.TrimSpace(good) + good},
		{"byte order mark", "\ufeff" + good},
		{"headers", lines[0] + "Comment: x\n\n" + strings.Join(lines[1:], "")},
		{"truncated block first", lines[0] + lines[1] + good},
		{"truncated block last", good + lines[0] + lines[1]},
		{"bad base64 first", lines[0] + "!" + strings.Join(lines[1:], "") + good},
		{"labels differ", strings.Replace(good, "END CERT", "END X509 CERT", 1)},
		{"other label", block("X509 CERTIFICATE", root.der)},
		{"with a key", good + block("PRIVATE KEY", seq(integer(0)))},
		{"empty block", good + block("CERTIFICATE", nil)},
	} {
		recordBundle(b[0], b[1])
	}
}

// random composes chains from the variants above, and sometimes damages a byte of a certificate before signing it.
func random(count int, seed uint64) {
	rng := mathrand.New(mathrand.NewPCG(seed, 0))
	damage := func(c *cert) {
		c.editSigned = func(der []byte) []byte {
			// A leaf with a damaged key could not complete the handshake.
			key, at := bytes.Index(der, c.spki), 4+rng.IntN(len(der)-4)
			if at < key || at >= key+len(c.spki) {
				der[at] = []byte{byte(rng.IntN(256)), der[at] ^ 1<<rng.IntN(8), der[at] + 1}[rng.IntN(3)]
			}
			return der
		}
	}
	pick := func() (options []option) {
		for rng.IntN(2) == 0 {
			options = append(options, catalog[rng.IntN(len(catalog))].apply)
		}
		if rng.IntN(8) == 0 {
			options = append(options, damage)
		}
		return options
	}
	for i := range count {
		chain := certs(ca("root", nil, pick()...))
		for depth := range rng.IntN(3) {
			chain = slices.Insert(chain, 0, ca(fmt.Sprint(depth), chain[0], pick()...))
		}
		chain = slices.Insert(chain, 0, leaf(chain[0], pick()...))
		last := len(chain) - 1
		scenario{roots: chain[last:], chain: chain[:last], host: []string{"", "", host}[i%3]}.record(fmt.Sprint("random ", i))
	}
}
