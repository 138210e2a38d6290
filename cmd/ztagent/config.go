package main

import (
	"cmp"
	"encoding/json"
	"errors"
	"log/slog"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/ztmesh/ztmesh/agent"
	"github.com/ztmesh/ztmesh/internal/settings"
	"github.com/ztmesh/ztmesh/internal/wait"
)

// config is the configuration of the process. Flags override ZTAGENT_* in the environment, which
// override the YAML file.
type config struct {
	DataDir          string
	Workload         string
	Servers          []string
	TokenFile        string
	Cluster          []string
	Attest           string
	AttestCert       string
	AttestKey        string
	AttestAudience   string
	MetadataURL      string
	Kubernetes       string
	Probes           string
	Address          string
	Advertise        string
	EgressAddress    string
	Zone             string
	Weight           uint32
	Intercept        []string
	WorkloadAPI      string
	User             string
	Proxyless        bool
	PublicRoots      string
	SPIRESocket      string
	Envoy            string
	NoEnvoy          bool
	EnvoyConcurrency int
	EnvoyLogLevel    string
	EnvoyGrace       time.Duration
	DrainTimeout     time.Duration
	DeregisterOnExit bool
	LogLevel         string
}

// keys returns a flag for each key, which sets c, with its default.
func keys(c *config) *pflag.FlagSet {
	f := pflag.NewFlagSet("", pflag.ContinueOnError)
	f.StringVar(&c.DataDir, "data-dir", "/var/lib/ztagent", "`FOLDER` with the state of this instance; each instance needs its own")
	f.StringVar(&c.Workload, "workload", "", "`NAMESPACE/NAME` of the workload that the token is for")
	f.StringSliceVar(&c.Servers, "server", nil, "node port of a server, `HOST:PORT`; repeat it, or separate several by commas: they are tried in turn")
	f.StringVar(&c.TokenFile, "token-file", "", "`FILE` with the token, or - for stdin; read only when a token is needed")
	f.StringSliceVar(&c.Cluster, "cluster", nil, "`ID` of the cluster's root, as ztctl ca status shows it; needed with --attest; repeat it for several")
	f.StringVar(&c.Attest, "attest", "", "`HOW` this machine proves itself in place of a join token: x509, token (in --token-file), aws, gcp, azure, spire or kubernetes")
	f.StringVar(&c.AttestCert, "attest-cert", "", "PEM `FILE` with the certificate of this machine, for --attest x509")
	f.StringVar(&c.AttestKey, "attest-key", "", "PEM `FILE` with the key of --attest-cert (default: it is in the same file)")
	f.StringVar(&c.AttestAudience, "attest-audience", "", "`AUDIENCE` for which the cloud makes a token, for --attest gcp and azure")
	f.StringVar(&c.MetadataURL, "metadata-url", "", "`URL` of the cloud's metadata service (default: the documented one)")
	f.StringVar(&c.Kubernetes, "kubernetes", "", "`NAME` of the pod's cluster, for --attest kubernetes; the webhook sets it")
	f.StringVar(&c.Probes, "probes", "", "the probes of the pod that the agent answers, as `JSON`; the webhook sets them")
	f.StringVar(&c.Address, "address", "", "IP `ADDRESS` where the Envoy listens for peers (default: the previous one, or the one from which this host calls the servers)")
	f.StringVar(&c.Advertise, "advertise", "", "IP `ADDRESS` that peers dial, if it is not --address: that of a NAT, or of the host of a container (default: the previous one)")
	f.StringVar(&c.EgressAddress, "egress-address", "", "loopback `ADDRESS` where the Envoy listens for its application (default 127.0.0.1)")
	f.StringVar(&c.Zone, "zone", "", "location of this host, such as a datacentre: instances in the same `ZONE` prefer each other (default: the previous one)")
	f.Uint32Var(&c.Weight, "weight", 0, "share of the calls among the instances of the workload, 1 to 1000 (default: the previous one, or 100)")
	f.StringSliceVar(&c.Intercept, "intercept", nil, "Unix `USER` that the application runs as: its connections lead through the Envoy, and so do those from other hosts to its ports; repeat it for several")
	f.StringVar(&c.WorkloadAPI, "workload-api", "", "`SOCKET` where the application gets its certificate and tokens by the SPIFFE Workload API (default: none)")
	f.StringVar(&c.User, "user", "", "Unix `USER` that the application runs as, who may use --workload-api (besides those of --intercept, and the user of the agent)")
	f.BoolVar(&c.Proxyless, "proxyless", false, "there is no Envoy: the application uses its certificate itself, and asks --workload-api which calls it may accept")
	f.StringVar(&c.PublicRoots, "public-roots", "", "PEM `FILE` of the CAs by which the Envoy verifies servers outside the mesh (default: that of the host)")
	f.StringVar(&c.SPIRESocket, "spire-socket", "", "`SOCKET` of the SPIRE agent on this host, from which the Envoy takes its certificates where SPIRE issues them (default: none)")
	f.StringVar(&c.Envoy, "envoy", "envoy", "`PATH` of the Envoy to run")
	f.BoolVar(&c.NoEnvoy, "no-envoy", false, "run no Envoy: only serve certificates, and write the bootstrap configuration for one that you run")
	f.IntVar(&c.EnvoyConcurrency, "envoy-concurrency", 0, "worker threads of the Envoy (default: one per CPU)")
	f.StringVar(&c.EnvoyLogLevel, "envoy-log-level", "warning", "trace, debug, info, warning, error, critical or off")
	f.DurationVar(&c.EnvoyGrace, "envoy-grace", 10*time.Second, "time that the Envoy has to exit before it is killed")
	f.DurationVar(&c.DrainTimeout, "drain-timeout", agent.DefaultDrainTimeout, "time that running requests and connections have to finish when the agent stops; 0: none")
	f.BoolVar(&c.DeregisterOnExit, "deregister-on-exit", false, "deregister the instance when the agent stops: the next start needs a new token")
	f.StringVar(&c.LogLevel, "log-level", "info", "debug, info, warn or error")
	return f
}

// withConfig adds the flags of these keys to a command, and --config.
func withConfig(cmd *cobra.Command, names ...string) {
	all := keys(&config{})
	for _, name := range names {
		cmd.Flags().AddFlag(all.Lookup(name))
	}
	cmd.Flags().String("config", "", "YAML `FILE` with flags as keys")
}

// loadConfig returns the configuration of the agent, or all its problems. All commands share one
// file and one environment, so it also checks keys for which cmd has no flag. The file may be a
// pipe that nobody writes to, so the context of cmd can interrupt it.
func (p *program) loadConfig(cmd *cobra.Command) (agent.Config, error) {
	return wait.Until(cmd.Context(), func() (agent.Config, error) {
		var c config
		s := settings.Load(keys(&c), cmd.Flags(), settings.Source{Prefix: "ZTAGENT_", Environ: p.environ, Help: "ztagent run --help"})
		if err := s.Err(); err != nil {
			return agent.Config{}, err
		}
		s.Require(c.DrainTimeout >= 0, "drain-timeout", "%s is below 0 (0: does not wait)", c.DrainTimeout)
		s.Require(c.EnvoyConcurrency <= 1024, "envoy-concurrency", "%d is above 1024", c.EnvoyConcurrency)
		s.Require(c.NoEnvoy || c.Envoy != "", "envoy", "is empty: name one, or use --no-envoy")
		cfg := c.agentConfig()
		s.Require(c.Probes == "" || json.Unmarshal([]byte(c.Probes), &cfg.Probes) == nil, "probes", "are not JSON as the webhook writes it")
		var level slog.Level
		s.Require(level.UnmarshalText([]byte(c.LogLevel)) == nil, "log-level", "%q is none of debug, info, warn, error", c.LogLevel)
		if err := s.Err(); err != nil {
			return agent.Config{}, err
		}
		cfg.Envoy.Output, cfg.Logger, cfg.Now = p.err, p.logger(level), p.now
		var errs []error
		for _, problem := range cfg.Problems() {
			errs = append(errs, s.Locate(problem.Setting, problem.Err))
		}
		return cfg, errors.Join(errs...)
	})
}

// agentConfig returns c as package agent takes it, where 0 stands for the default of a duration.
func (c config) agentConfig() agent.Config {
	cfg := agent.Config{
		DataDir: c.DataDir, Workload: c.Workload, Servers: c.Servers, TokenFile: c.TokenFile,
		Attest:      agent.Attestation{Method: c.Attest, Certificate: c.AttestCert, Key: c.AttestKey, Audience: c.AttestAudience, MetadataURL: c.MetadataURL, Kubernetes: c.Kubernetes},
		Cluster:     c.Cluster,
		SPIRESocket: strings.TrimPrefix(c.SPIRESocket, "unix://"),
		Address:     c.Address, Advertise: c.Advertise, EgressAddress: c.EgressAddress, PublicRoots: c.PublicRoots,
		Zone: c.Zone, Weight: c.Weight, Intercept: c.Intercept,
		WorkloadAPI: strings.TrimPrefix(c.WorkloadAPI, "unix://"), User: c.User, Proxyless: c.Proxyless,
		Envoy:        agent.Envoy{Path: c.Envoy, Concurrency: c.EnvoyConcurrency, LogLevel: c.EnvoyLogLevel, Grace: cmp.Or(c.EnvoyGrace, 1)},
		DrainTimeout: cmp.Or(c.DrainTimeout, -1), DeregisterOnExit: c.DeregisterOnExit,
	}
	if c.NoEnvoy || c.Proxyless {
		cfg.Envoy.Path = ""
	}
	return cfg
}
