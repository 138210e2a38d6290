package intercept

import (
	"fmt"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
)

func TestGuardedNames(t *testing.T) {
	long := strings.Repeat("x", maxZonePrefix) + ".shop.mesh"
	d := DNS{Hosts: "240.77.0.2 orders.shop.mesh orders orders.shop orders.corp.example\n240.77.0.3 " + long + "\n"}
	if diff := cmp.Diff([]string{"orders.corp.example", long, "orders.shop", "orders"}, d.guardedNames()); diff != "" {
		t.Errorf("(-want +got):\n%s", diff)
	}
	for i := range maxGuardedNames {
		d.Hosts = fmt.Sprintf("240.77.1.%d s%[1]d.shop.mesh s%[1]d.shop\n", i) + d.Hosts
	}
	if got := d.guardedNames(); len(got) != maxGuardedNames || got[0] != "orders.corp.example" {
		t.Errorf("got %d names, starting with %s; want %d, starting with the alias", len(got), got[0], maxGuardedNames)
	}
}
