package main

// Certificates are assembled from raw DER because x509.CreateCertificate refuses to make most of the interesting ones.

import (
	"crypto"
	"crypto/ed25519"
	"crypto/rand"
	_ "crypto/sha1"
	"crypto/sha256"
	"crypto/x509"
	"encoding/asn1"
	"net/netip"
	"slices"
	"strings"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func tlv(tag byte, parts ...[]byte) []byte {
	encoded := must(asn1.Marshal(slices.Concat(parts...)))
	encoded[0] = tag
	return encoded
}

func seq(parts ...[]byte) []byte     { return tlv(0x30, parts...) }
func text(tag byte, s string) []byte { return tlv(tag, []byte(s)) }
func integer(n int) []byte           { return must(asn1.Marshal(n)) }
func oid(dotted string) []byte       { return tlv(6, must(must(x509.ParseOID(dotted)).MarshalBinary())) }
func bitString(bytes []byte) []byte  { return tlv(3, []byte{0}, bytes) }
func commonName(value []byte) []byte { return tlv(0x31, seq(oid("2.5.4.3"), value)) }
func distinguished(cn string) []byte { return seq(commonName(text(12, cn))) }
func email(s string) []byte          { return text(0x81, s) }
func dns(s string) []byte            { return text(0x82, s) }
func uri(s string) []byte            { return text(0x86, s) }
func ip(s string) []byte             { return tlv(0x87, netip.MustParseAddr(s).AsSlice()) }
func network(ip, mask string) []byte {
	return tlv(0x87, netip.MustParseAddr(ip).AsSlice(), netip.MustParseAddr(mask).AsSlice())
}

var (
	null      = []byte{5, 0}
	asn1True  = []byte{1, 1, 0xff}
	asn1False = []byte{1, 1, 0}
)

type cert struct {
	version, serial, issuer, notBefore, notAfter, subject, spki []byte
	// uniqueIDs and trailer go before and after the extensions.
	uniqueIDs, trailer []byte
	extensions         [][]byte
	key, issuerKey     crypto.Signer
	algorithm          []byte
	signerOpts         crypto.SignerOpts
	// editSigned and editDER alter the encoding before and after signing.
	editSigned, editDER func([]byte) []byte
	der                 []byte
}

type option func(*cert)

// namedKey derives a key from a name, so that most of the output is the same on every run.
func namedKey(name string) crypto.Signer {
	seed := sha256.Sum256([]byte(name))
	return ed25519.NewKeyFromSeed(seed[:])
}

// issue makes a certificate without extensions. It is self-signed if parent is nil.
func issue(name string, parent *cert, options ...option) *cert {
	c := &cert{
		version: tlv(0xa0, integer(2)), serial: integer(1), subject: distinguished(name), key: namedKey(name),
		notBefore: text(0x17, "200101000000Z"), notAfter: text(0x17, "400101000000Z"),
		algorithm: seq(oid("1.3.101.112")), signerOpts: crypto.Hash(0),
	}
	for _, apply := range options {
		apply(c)
	}
	if parent == nil {
		parent = c
	}
	if c.issuer == nil {
		c.issuer = parent.subject
	}
	if c.issuerKey == nil {
		c.issuerKey = parent.key
	}
	if c.spki == nil {
		c.spki = must(x509.MarshalPKIXPublicKey(c.key.Public()))
	}
	var extensions []byte
	if len(c.extensions) > 0 {
		extensions = tlv(0xa3, seq(c.extensions...))
	}
	signed := seq(c.version, c.serial, c.algorithm, c.issuer, seq(c.notBefore, c.notAfter), c.subject, c.spki,
		c.uniqueIDs, extensions, c.trailer)
	if c.editSigned != nil {
		signed = c.editSigned(signed)
	}
	c.der = seq(signed, c.algorithm, bitString(must(crypto.SignMessage(c.issuerKey, rand.Reader, signed, c.signerOpts))))
	if c.editDER != nil {
		c.der = c.editDER(c.der)
	}
	return c
}

func ca(name string, parent *cert, options ...option) *cert {
	return issue(name, parent, append([]option{basicConstraints(asn1True)}, options...)...)
}

// leaf makes a certificate for the host "etcd.test".
func leaf(parent *cert, options ...option) *cert {
	return issue("leaf", parent, append([]option{altNames(dns("etcd.test"))}, options...)...)
}

// extension sets an extension, replacing one with the same ID. A nil value only removes it.
func extension(id string, critical bool, value []byte) option {
	return func(c *cert) {
		c.extensions = slices.DeleteFunc(c.extensions, func(e []byte) bool {
			return strings.Contains(string(e[:min(len(e), 16)]), string(oid(id)))
		})
		if value == nil {
			return
		}
		var flag []byte
		if critical {
			flag = asn1True
		}
		c.extensions = append(c.extensions, seq(oid(id), flag, tlv(4, value)))
	}
}

func basicConstraints(fields ...[]byte) option { return extension("2.5.29.19", true, seq(fields...)) }
func pathLen(n int) option                     { return basicConstraints(asn1True, integer(n)) }
func altNames(names ...[]byte) option          { return extension("2.5.29.17", false, seq(names...)) }
func keyUsage(bits ...byte) option             { return extension("2.5.29.15", true, bitString(bits)) }
func withKey(key crypto.Signer) option         { return func(c *cert) { c.key = key } }
func withSubject(rdns ...[]byte) option        { return func(c *cert) { c.subject = seq(rdns...) } }
func withSerial(n int) option                  { return func(c *cert) { c.serial = integer(n) } }
func notBefore(tag byte, s string) option      { return func(c *cert) { c.notBefore = text(tag, s) } }
func notAfter(tag byte, s string) option       { return func(c *cert) { c.notAfter = text(tag, s) } }

func signedWith(opts crypto.SignerOpts, algorithm ...[]byte) option {
	return func(c *cert) { c.signerOpts, c.algorithm = opts, seq(algorithm...) }
}

func mapped[T any](items []T, f func(T) []byte) (all []byte) {
	for _, item := range items {
		all = append(all, f(item)...)
	}
	return all
}

func extKeyUsage(ids ...string) option { return extension("2.5.29.37", false, seq(mapped(ids, oid))) }

func subtrees(tag byte, bases ...[]byte) []byte {
	return tlv(tag, mapped(bases, func(base []byte) []byte { return seq(base) }))
}

func permit(bases ...[]byte) option {
	return extension("2.5.29.30", true, seq(subtrees(0xa0, bases...)))
}
func exclude(bases ...[]byte) option {
	return extension("2.5.29.30", true, seq(subtrees(0xa1, bases...)))
}

func assertPolicies(ids ...string) option {
	return extension("2.5.29.32", false, seq(mapped(ids, func(id string) []byte { return seq(oid(id)) })))
}

func mapPolicy(from, to string) option {
	return extension("2.5.29.33", true, seq(seq(oid(from), oid(to))))
}
func inhibitAnyPolicy(n int) option { return extension("2.5.29.54", true, integer(n)) }

func policyConstraints(requireExplicit, inhibitMapping byte) option {
	return extension("2.5.29.36", true, seq(tlv(0x80, []byte{requireExplicit}), tlv(0x81, []byte{inhibitMapping})))
}

func all(options ...option) option {
	return func(c *cert) {
		for _, apply := range options {
			apply(c)
		}
	}
}

var (
	unchanged          = all()
	noBasicConstraints = extension("2.5.29.19", false, nil)
	noAltNames         = extension("2.5.29.17", false, nil)
	expired            = notAfter(0x17, "291231235959Z")
	version1           = option(func(c *cert) { c.version, c.extensions = nil, nil })
	version2           = option(func(c *cert) { c.version = tlv(0xa0, integer(1)) })
)
