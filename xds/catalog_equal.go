package xds

import "slices"

// These functions compare long lists much faster than reflect.DeepEqual. TestCatalogsCompareEveryField checks that
// they omit no field.

func equalDestinations(a, b []Destination) bool { return equalEach(a, b, (*Destination).equal) }

func equalKubernetes(a, b Kubernetes) bool {
	return equalEach(a.Calls, b.Calls, (*KubernetesCall).equal) &&
		slices.Equal(a.HTTP, b.HTTP) && slices.Equal(a.TCP, b.TCP) && slices.Equal(a.Excluded, b.Excluded)
}

func equalEach[T any](a, b []T, equal func(a, b *T) bool) bool {
	if len(a) != len(b) {
		return false
	}
	for i := range a {
		if &a[i] != &b[i] && !equal(&a[i], &b[i]) {
			return false
		}
	}
	return true
}

func (d *Destination) equal(o *Destination) bool {
	return d.Service == o.Service && d.Port == o.Port && d.ID == o.ID && d.Protocol == o.Protocol && d.Host == o.Host &&
		d.Number == o.Number && d.BesideTCP == o.BesideTCP && d.PortNumber == o.PortNumber && d.ServerFirst == o.ServerFirst &&
		d.PerConnection == o.PerConnection && d.Affinity == o.Affinity && d.Forwarded == o.Forwarded && d.Limits == o.Limits &&
		slices.Equal(d.Aliases, o.Aliases) && slices.Equal(d.IDs, o.IDs) && slices.Equal(d.Upgrades, o.Upgrades) &&
		slices.Equal(d.Ungranted, o.Ungranted) && slices.Equal(d.ServiceNames, o.ServiceNames)
}

func (c *KubernetesCall) equal(o *KubernetesCall) bool {
	return c.Name == o.Name && c.Port == o.Port && c.Via == o.Via && c.Host == o.Host && c.ClusterIP == o.ClusterIP &&
		slices.Equal(c.Addresses, o.Addresses) && slices.Equal(c.Hosts, o.Hosts) && c.To.equal(&o.To)
}
