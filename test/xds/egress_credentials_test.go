package xds_test

import (
	"crypto/elliptic"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// credentialBed is a proxy that may call pay.example with a header credential, and s3.example, sqs.example and
// vpc-lattice-svcs.example with AWS credentials. It starts without values.
type credentialBed struct {
	*proxy
	received atomic.Int64
}

var (
	paySecret = xds.CredentialSecretName("shop/pay", "b")
	s3Signer  = xds.CredentialSecretName("shop/s3", "b") + "@aws/s3/eu-west-1"
	sqsSigner = xds.CredentialSecretName("shop/sqs", "b") + "@aws/sqs/eu-west-1"

	latticeSigner = xds.CredentialSecretName("shop/vpc-lattice-svcs", "b") + "@aws/vpc-lattice-svcs/eu-west-1"
)

func newCredentialBed(t *testing.T, secrets xds.SecretSource, holds bool) *credentialBed {
	t.Helper()
	d := &credentialBed{}
	p := newPKI(t)
	c, conf := newControl(t, p), xdstest.WebConfig()
	conf.Destinations, conf.TCPCalls = nil, nil
	d.proxy = startProxy(t, p, c, conf, secrets)
	d.in.HoldsCredentials = holds
	for _, name := range []string{"pay", "s3", "sqs", "vpc-lattice-svcs"} {
		credential := &xds.Credential{Name: "shop/" + name, Binding: "b", Type: xds.AWSCredential, AWSService: name, AWSRegion: "eu-west-1"}
		if name == "pay" {
			credential = &xds.Credential{Name: "shop/pay", Binding: "b", Type: xds.HeaderCredential, Header: "x-key"}
		}
		server := newExternalServer(t, name+".example", http.HandlerFunc(d.describe))
		conf.Egress = append(conf.Egress, xds.Egress{
			Service: "shop/" + name, Hosts: []string{name + ".example"}, Port: 443, Protocol: xds.HTTP, CA: server.ca, Credential: credential,
			Rules: []xds.Rule{{Grant: "shop/all", Callers: xds.Callers{IDs: []string{conf.ID}}, Methods: []string{"GET", "PUT"}}},
		})
		c.set("i-shop-web", server.endpoints(xds.ExternalCluster("shop/"+name, name+".example")))
	}
	c.set("i-shop-web", xds.CredentialSecret(paySecret, "", nil), signingFilter(t, s3Signer, nil), signingFilter(t, sqsSigner, nil), signingFilter(t, latticeSigner, nil))
	d.apply(d.build(conf).All()...)
	for _, e := range conf.Egress { // an ACK does not mean that a cluster is active
		d.until(func() bool { return strings.HasPrefix(d.send("GET", e.Hosts[0], "/", "").reason, "credential-") })
	}
	return d
}

func signingFilter(t *testing.T, name string, key *xds.AWSKey) *xds.Resource {
	t.Helper()
	r, err := xds.CredentialSigner(name, fmt.Sprint(time.Now().UnixNano()), key)
	check(t, err)
	return r
}

// describe responds with a description of the request.
func (d *credentialBed) describe(w http.ResponseWriter, r *http.Request) {
	d.received.Add(1)
	body, _ := io.ReadAll(r.Body) // the test checks the size
	if r.URL.Path == "/unauthorized" {
		w.WriteHeader(http.StatusUnauthorized)
	}
	fmt.Fprintf(w, "uri=%s\nsize=%d\nbody=%.20s\n", r.RequestURI, len(body), body)
	for name, values := range r.Header {
		fmt.Fprintf(w, "%s=%s\n", strings.ToLower(name), strings.Join(values, ","))
	}
}

func (d *credentialBed) send(method, host, path, body string, headers ...string) answer {
	d.t.Helper()
	conn, err := net.Dial("tcp", d.address(xds.EgressPort))
	check(d.t, err)
	defer conn.Close()
	check(d.t, conn.SetDeadline(time.Now().Add(patience)))
	headers = append(headers, "Host: "+host, fmt.Sprint("Content-Length: ", len(body)))
	return exchange(conn, fmt.Sprintf("%s %s HTTP/1.1\r\n%s\r\n\r\n%s", method, path, strings.Join(headers, "\r\n"), body))
}

// wantAnswer checks an answer's status, and that its reason or body contains each text. A text that starts with "!"
// must be absent.
func wantAnswer(t *testing.T, got answer, status int, texts ...string) {
	t.Helper()
	ok := got.status == status
	for _, text := range texts {
		text, absent := strings.CutPrefix(text, "!")
		ok = ok && strings.Contains(got.reason+"\n"+got.body, text) != absent
	}
	if !ok {
		t.Errorf("got %d %q\n%.2000s\nwant %d and %.200q", got.status, got.reason, got.body, status, texts)
	}
}

func TestCredentials(t *testing.T) {
	t.Parallel()
	d := newCredentialBed(t, xds.FromAgent, true)
	own := []string{"X-Key: own", "Authorization: own", "X-Amz-Security-Token: own", "X-Amz-Date: own"}
	wantMissing := func() {
		t.Helper()
		for _, name := range []string{"pay", "s3", "sqs"} {
			d.until(func() bool { return d.send("GET", name+".example", "/", "").reason == xds.ReasonCredentialMissing })
			before := d.received.Load()
			wantAnswer(t, d.send("PUT", name+".example", "/", "x", own...), 503, xds.ReasonCredentialMissing, "ztctl credential set shop/"+name)
			wantAnswer(t, d.send("POST", name+".example", "/", ""), 403, "default-deny")
			if d.received.Load() != before {
				t.Errorf("%s received a request without the credential", name)
			}
		}
	}
	wantMissing()

	short := &xds.AWSKey{ID: "CANARYID", Secret: "CANARY/secret", SessionToken: "CANARYtoken=="}
	long := &xds.AWSKey{ID: "LONG", Secret: "CANARYsecret", SessionToken: "CANARY" + strings.Repeat("t", 5000)}
	d.apply(xds.CredentialSecret(paySecret, "1", []byte("CANARY %REQ(x)%")), signingFilter(t, s3Signer, short), signingFilter(t, sqsSigner, long), signingFilter(t, latticeSigner, short))
	for _, host := range []string{"pay.example", "s3.example", "sqs.example", "vpc-lattice-svcs.example"} {
		d.until(func() bool { return d.send("GET", host, "/", "").status == 200 })
		wantAnswer(t, d.send("TRACE", host, "/", ""), 403)
		wantAnswer(t, d.send("GET", host, "/unauthorized", ""), 401, "!"+xds.ReasonCredentialMissing)
	}
	wantAnswer(t, d.send("GET", "pay.example", "/", "", append(own, "Connection: x-key")...), 200, "x-key=CANARY %REQ(x)%\n", "authorization=own\n")
	large := strings.Repeat("x", 3<<20)
	wantAnswer(t, d.send("PUT", "s3.example", "/", large, own...), 200, "size=3145728\n", "!own,", "!,own", "!date=own",
		"=AWS4-HMAC-SHA256 Credential=CANARYID/", "/eu-west-1/s3/", "token=CANARYtoken==\n", "sha256=UNSIGNED-PAYLOAD\n")
	wantAnswer(t, d.send("PUT", "sqs.example", "/", large), 200, "size=3145728\n", "Credential=LONG/", "token="+long.SessionToken+"\n", "!UNSIGNED")
	wantAnswer(t, d.send("PUT", "vpc-lattice-svcs.example", "/", large), 200, "size=3145728\n", "/eu-west-1/vpc-lattice-svcs/", "sha256=UNSIGNED-PAYLOAD\n")
	wantAnswer(t, d.send("GET", "s3.example", "/%c3%a9%7E%20?a=%7e&X-Amz-Signature=1&X-Amz-Date=2&b", ""), 200, "uri=/%C3%A9~%20?a=%7e&b\n")

	chunked := []string{"X-Amz-Content-Sha256: STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER", "Content-Encoding: aws-chunked, gzip", "X-Amz-Trailer: x-amz-checksum-crc32"}
	body := "3;chunk-signature=a\r\n0\r\n\r\n300000\r\n" + large + "\r\n0;chunk-signature=b\r\nx-amz-checksum-crc32:AAAA+w==\r\nx-amz-trailer-signature:c\r\n\r\n"
	wantAnswer(t, d.send("PUT", "s3.example", "/", body, chunked...), 200,
		"size=3145731\n", "body=0\r\nxxx", "content-encoding=gzip\n", "x-amz-checksum-crc32=AAAA+w==\n", "!x-amz-trailer", "sha256=UNSIGNED-PAYLOAD\n")
	wantAnswer(t, d.send("PUT", "s3.example", "/", "0\r\n\r\n", chunked...), 200, "size=0\n")
	for _, malformed := range []string{"", "5\r\nabc", "1\r\nab\r\n0\r\n\r\n", "1\r\na\r\n"} {
		wantAnswer(t, d.send("PUT", "s3.example", "/", malformed, chunked...), 400, "aws-chunked")
	}

	d.apply(xds.CredentialSecret(paySecret, "", nil), signingFilter(t, s3Signer, nil), signingFilter(t, sqsSigner, nil))
	wantMissing()
}

// TestUnsupportedCredentials checks the proxies that cannot receive some or all types of credentials.
func TestUnsupportedCredentials(t *testing.T) {
	t.Parallel()
	old := newCredentialBed(t, xds.FromAgent, false)
	wantAnswer(t, old.send("GET", "pay.example", "/", ""), 503, xds.ReasonCredentialUnsupported, "shop/pay", "upgrade ztagent")
	wantAnswer(t, old.send("POST", "pay.example", "/", ""), 403)

	alone := newCredentialBed(t, xds.FromADS, false)
	wantAnswer(t, alone.send("GET", "s3.example", "/", ""), 503, xds.ReasonCredentialUnsupported, "shop/s3", "egress gateway")
	wantAnswer(t, alone.send("GET", "pay.example", "/", ""), 503, xds.ReasonCredentialMissing)
	if n := old.received.Load() + alone.received.Load(); n > 0 {
		t.Errorf("the servers received %d requests without a credential", n)
	}
	alone.apply(xds.CredentialSecret(paySecret, "1", []byte("value")))
	alone.until(func() bool { return strings.Contains(alone.send("GET", "pay.example", "/", "").body, "x-key=value\n") })
}

// TestClientCertificateSupport checks that a proxy without an agent presents a client certificate, and that a proxy with
// an older agent sends nothing.
func TestClientCertificateSupport(t *testing.T) {
	t.Parallel()
	for _, secrets := range []xds.SecretSource{xds.FromADS, xds.FromAgent} {
		var received atomic.Int64
		server := newTLSServer(t, "bank.example", http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			received.Add(1)
			fmt.Fprint(w, len(r.TLS.PeerCertificates) > 0)
		}), elliptic.P256(), &tls.Config{MaxVersion: tls.VersionTLS12, ClientAuth: tls.RequestClientCert})
		p := newPKI(t)
		c, conf := newControl(t, p), xdstest.WebConfig()
		conf.Destinations, conf.TCPCalls = nil, nil
		d := &credentialBed{proxy: startProxy(t, p, c, conf, secrets)}
		d.in.HoldsCredentials = secrets == xds.FromAgent
		bank := xds.Egress{
			Service: "shop/queue", Hosts: []string{"bank.example"}, Port: 8443, Protocol: xds.TCP, CA: server.ca,
			ClientCertificate: &xds.Credential{Name: "shop/pay", Binding: "b", Type: xds.ClientCertificateCredential},
		}
		conf.Egress, conf.TCPCalls = append(conf.Egress, bank), []xds.TCPCall{{LocalPort: 7100, Service: bank.Service, Port: xds.ExternalPort}}
		bank.Service, bank.Port, bank.Protocol = "shop/bank", 443, xds.HTTP
		bank.Rules = []xds.Rule{{Grant: "shop/all", Callers: xds.Callers{IDs: []string{conf.ID}}}}
		conf.Egress = append(conf.Egress, bank)
		set := func(chain, key []byte) {
			certificate, presence := xds.ClientCertificateSecrets(paySecret, fmt.Sprint(len(chain)), slices.Concat(chain, key))
			c.set("i-shop-web", certificate, presence)
		}
		overTCP := func() answer {
			conn, err := net.Dial("tcp", d.address(7100))
			if err != nil {
				return answer{status: -1}
			}
			defer conn.Close()
			check(t, conn.SetDeadline(time.Now().Add(patience)))
			return exchange(conn, get("GET", "bank.example", "/"))
		}
		wantFailure := func(reason string) {
			t.Helper()
			d.until(func() bool { return d.send("GET", "bank.example", "/", "").reason == reason && overTCP().status == 0 })
		}
		set(nil, nil)
		c.set("i-shop-web", server.endpoints(xds.ExternalCluster("shop/bank", "bank.example")), server.endpoints(xds.ExternalCluster("shop/queue", "bank.example")))
		d.apply(d.build(conf).All()...)
		if secrets == xds.FromAgent {
			wantFailure(xds.ReasonCredentialUnsupported)
		} else {
			wantFailure(xds.ReasonCredentialMissing)
		}
		if n := received.Load(); n > 0 {
			t.Errorf("the server received %d requests without a certificate, want none", n)
		}
		if secrets == xds.FromADS {
			set(certPEM(t, p.svid(t, conf.ID)))
			d.until(func() bool { return d.send("GET", "bank.example", "/", "").body == "true" && overTCP().body == "true" })
			set(nil, nil)
			wantFailure(xds.ReasonCredentialMissing)
		}
	}
}
