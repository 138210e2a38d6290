package ingress_test

import "testing"

func TestServes(t *testing.T) {
	for _, tt := range []struct {
		entry, host, namespace string
		serves, servesAny      bool
	}{
		{"*.corp.example", "a.corp.example", "shop", true, true},
		{"*.corp.example", "login.corp.example", "shop", false, true},
		{"*.corp.example", "a.corp.example", "bank", false, true},
		{"*.acme.example", "a.acme.example", "shop", false, false},
	} {
		serves, servesAny := listeners.Serves(tt.entry, tt.host, tt.namespace), listeners.ServesAny(tt.entry, tt.namespace)
		if serves != tt.serves || servesAny != tt.servesAny {
			t.Errorf("%+v: got %t and %t", tt, serves, servesAny)
		}
	}
}
