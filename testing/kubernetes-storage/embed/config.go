package embed

import (
	"fmt"
	"net/url"
	"strings"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	"go.uber.org/zap"
)

// Config has the settings that Kubernetes' tests use. A zero value selects the server's default.
type Config struct {
	Name                        string
	Dir                         string
	InitialCluster              string
	ListenPeerUrls              []url.URL
	ListenClientUrls            []url.URL
	AdvertisePeerUrls           []url.URL
	AdvertiseClientUrls         []url.URL
	UnsafeNoFsync               bool
	QuotaBackendBytes           int64
	WatchProgressNotifyInterval time.Duration
	ClientTLSInfo               transport.TLSInfo

	// ZapLoggerBuilder is ignored, because another process cannot use the test's logger.
	ZapLoggerBuilder func(*Config) error
}

// NewConfig returns the default settings.
func NewConfig() *Config { return &Config{Name: "default"} }

// NewZapLoggerBuilder returns a placeholder for Config.ZapLoggerBuilder.
func NewZapLoggerBuilder(*zap.Logger) func(*Config) error { return nil }

// InitialClusterFromName returns the value of --initial-cluster for a single member.
func (c *Config) InitialClusterFromName(name string) string {
	var entries []string
	for _, peerURL := range c.AdvertisePeerUrls {
		entries = append(entries, name+"="+peerURL.String())
	}
	return strings.Join(entries, ",")
}

// flags returns the settings as command-line arguments.
func (c *Config) flags() []string {
	var flags []string
	addFlag(&flags, "name", c.Name)
	addFlag(&flags, "data-dir", c.Dir)
	addFlag(&flags, "initial-cluster", c.InitialCluster)

	addFlag(&flags, "listen-peer-urls", joinURLs(c.ListenPeerUrls))
	addFlag(&flags, "listen-client-urls", joinURLs(c.ListenClientUrls))
	addFlag(&flags, "initial-advertise-peer-urls", joinURLs(c.AdvertisePeerUrls))
	addFlag(&flags, "advertise-client-urls", joinURLs(c.AdvertiseClientUrls))

	addFlag(&flags, "cert-file", c.ClientTLSInfo.CertFile)
	addFlag(&flags, "key-file", c.ClientTLSInfo.KeyFile)
	addFlag(&flags, "trusted-ca-file", c.ClientTLSInfo.TrustedCAFile)
	addFlag(&flags, "client-cert-auth", c.ClientTLSInfo.ClientCertAuth)

	addFlag(&flags, "unsafe-no-fsync", c.UnsafeNoFsync)
	addFlag(&flags, "quota-backend-bytes", c.QuotaBackendBytes)
	addFlag(&flags, "watch-progress-notify-interval", c.WatchProgressNotifyInterval)
	return flags
}

// addFlag appends --name=value, unless the value is zero.
func addFlag[T comparable](flags *[]string, name string, value T) {
	var zero T
	if value != zero {
		*flags = append(*flags, fmt.Sprintf("--%s=%v", name, value))
	}
}

func joinURLs(urls []url.URL) string { return strings.Join(urlStrings(urls), ",") }

func urlStrings(urls []url.URL) []string {
	var result []string
	for _, u := range urls {
		result = append(result, u.String())
	}
	return result
}
