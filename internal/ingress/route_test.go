package ingress_test

import (
	"testing"

	"github.com/ztmesh/ztmesh/internal/ingress"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

var (
	listeners = ingress.NewListeners("edge", []*ztv1.GatewayListener{
		{Host: "*.corp.example", Namespaces: []string{"shop"}},
		{Host: "own.corp.example", Namespaces: []string{"*"}},
		{Host: "closed.corp.example", Scheme: "http"},
		{Host: "*.acme.example", Namespaces: []string{"shop"}, Acme: true},
	}).WithLogin(&ztv1.GatewayLogin{Host: "login.corp.example"})

	shop, bank, edge = ingress.NewRoute("shop", nil), ingress.NewRoute("bank", nil), ingress.NewRoute("edge", nil)
	derived          = ingress.NewRoute("shop", &ztv1.DerivedFrom{Namespace: "shop"})
	fromOwners       = ingress.NewRoute("bank", &ztv1.DerivedFrom{Namespace: "edge"})
)

func TestCheck(t *testing.T) {
	for _, tt := range []struct {
		route       ingress.Route
		entry, host string
		want        ingress.Obstacle
		listener    string
	}{
		{shop, "*.corp.example", "own.corp.example", ingress.None, "own.corp.example"},
		{derived, "*.corp.example", "own.corp.example", ingress.Isolated, "own.corp.example"},
		{shop, "*", "other.example", ingress.NoListener, ""},
		{bank, "a.corp.example", "a.corp.example", ingress.NotAdmitted, "*.corp.example"},
		{fromOwners, "a.corp.example", "a.corp.example", ingress.None, "*.corp.example"},
		{shop, "closed.corp.example", "closed.corp.example", ingress.NotAdmitted, "closed.corp.example"},
		{shop, "login.corp.example", "login.corp.example", ingress.LoginReserved, "*.corp.example"},
		{fromOwners, "login.corp.example", "login.corp.example", ingress.None, "*.corp.example"},
		{edge, "*.corp.example", "login.corp.example", ingress.LoginWildcard, "*.corp.example"},
		{shop, "*.acme.example", "a.acme.example", ingress.WildcardACME, "*.acme.example"},
		{shop, "a.acme.example", "a.acme.example", ingress.None, "*.acme.example"},
	} {
		if v := tt.route.Check(listeners, tt.entry, tt.host); v.Obstacle != tt.want || v.Listener.GetHost() != tt.listener {
			t.Errorf("%+v with %s at %s: got %+v, want obstacle %d at %q", tt.route, tt.entry, tt.host, v, tt.want, tt.listener)
		}
	}
}

func TestClosest(t *testing.T) {
	for _, tt := range []struct {
		route       ingress.Route
		entry, host string
		want        ingress.Obstacle
	}{
		{bank, "*", "own.corp.example", ingress.None},
		{shop, "**.acme.example", "*.acme.example", ingress.WildcardACME},
		{bank, "**.acme.example", "*.acme.example", ingress.NotAdmitted},
		{fromOwners, "*.acme.example", "*.acme.example", ingress.WildcardACME},
		{derived, "*", "*", ingress.NoListener},
	} {
		if v := tt.route.Closest(listeners, tt.entry); v.Obstacle != tt.want || v.Host != tt.host {
			t.Errorf("%+v with %s: got %+v, want obstacle %d at %s", tt.route, tt.entry, v, tt.want, tt.host)
		}
	}
}
