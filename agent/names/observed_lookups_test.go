package names

import (
	"fmt"
	"strings"
	"testing"

	"github.com/miekg/dns"
)

func TestAnsweredAddresses(t *testing.T) {
	for records, want := range map[string]string{
		"c. A 192.0.2.1; A. CNAME b.; B. CNAME c.; c. AAAA 2001:db8::1": "[192.0.2.1 2001:db8::1]",
		"a. A 192.0.2.1; unrelated. A 192.0.2.2":                        "[192.0.2.1]",
		"a. CNAME b.; b. CNAME a.":                                      "[]",
	} {
		response := new(dns.Msg).SetQuestion("a.", dns.TypeA)
		for text := range strings.SplitSeq(records, "; ") {
			record, err := dns.NewRR(text)
			if err != nil {
				t.Fatal(err)
			}
			response.Answer = append(response.Answer, record)
		}
		if got := fmt.Sprint(answeredAddresses(response)); got != want {
			t.Errorf("%s: got %s, want %s", records, got, want)
		}
	}
}
