package leases

import (
	"time"

	"github.com/ztmesh/ztmesh/internal/wire/leasecall"
)

const (
	// maxSkew is the longest time for which a proxy accepts a token after its expiration.
	maxSkew = 5 * time.Minute
	// responseGrace is how long a response of unknown length may last, even if its token expires. Most such responses are
	// short.
	responseGrace = 10 * time.Second
	// lastSecond keeps the expiration of a token within the range of time.Time.
	lastSecond = 1 << 40
)

// expiration returns when the stream must end if its token expires at the given time. The zero
// time means never.
func (r *request) expiration(token time.Time) time.Time {
	switch grace := r.responded.Add(responseGrace); {
	case r.GetKind() == leasecall.Download:
		return time.Time{}
	case r.GetKind() == leasecall.Response && !token.IsZero() && token.Before(grace):
		return grace
	}
	return token
}
