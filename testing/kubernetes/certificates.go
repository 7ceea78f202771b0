package main

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"net"
	"os"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
)

type certificate struct {
	*x509.Certificate
	key *ecdsa.PrivateKey
}

// writeCertificates writes NAME.crt and NAME.key for every CA and every program.
func writeCertificates() {
	clientCA := issue("client-ca", nil)
	issue("etcd-server", clientCA)
	issue("etcd-client", clientCA)

	issue("etcd-peer", issue("peer-ca", nil))
	issue("apiserver", issue("kubernetes-ca", nil))
}

// issue creates a certificate for 127.0.0.1, or a CA if issuer is nil.
func issue(name string, issuer *certificate) *certificate {
	key := must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))
	template := &x509.Certificate{
		Subject:               pkix.Name{CommonName: name},
		NotBefore:             time.Now().Add(-time.Hour),
		NotAfter:              time.Now().AddDate(1, 0, 0),
		BasicConstraintsValid: true,
	}
	if issuer == nil {
		template.IsCA = true
		template.KeyUsage = x509.KeyUsageCertSign
		issuer = &certificate{template, key}
	} else {
		template.IPAddresses = []net.IP{net.IPv4(127, 0, 0, 1)}
		template.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth}
	}

	der := must(x509.CreateCertificate(rand.Reader, template, issuer.Certificate, key.Public(), issuer.key))
	writePEM(name+".crt", "CERTIFICATE", der)
	writePEM(name+".key", "EC PRIVATE KEY", must(x509.MarshalECPrivateKey(key)))
	return &certificate{must(x509.ParseCertificate(der)), key}
}

func writePEM(path, kind string, der []byte) {
	check(os.WriteFile(path, pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}), 0o600))
}

func etcdClientTLS() *tls.Config {
	info := transport.TLSInfo{CertFile: "etcd-client.crt", KeyFile: "etcd-client.key", TrustedCAFile: "client-ca.crt"}
	return must(info.ClientConfig())
}
