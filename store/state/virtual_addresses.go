package state

import (
	"errors"
	"fmt"
	"iter"
	"strings"

	"google.golang.org/protobuf/types/known/timestamppb"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
)

// VirtualAddress returns the number that identifies the virtual address of a service ("namespace/name"), or 0
// if the service has no address. A deleted service keeps its number until another service reuses the number.
func (s *State) VirtualAddress(service string) uint32 {
	a, _ := s.AddressOf(service)
	return a.GetNumber()
}

// AddressOf returns the record of a service's virtual address, which includes the time of its release.
func (s *State) AddressOf(service string) (*logv1.VirtualAddress, bool) {
	return s.addresses.Get([]byte(service))
}

// VirtualAddresses returns every service that has a virtual address, including deleted services, sorted by
// service. Each service is paired with its address number. Numbers are assigned sequentially from 1, and never
// move to another namespace.
func (s *State) VirtualAddresses() iter.Seq2[string, uint32] {
	return func(yield func(string, uint32) bool) {
		for a := range values(s.addresses) {
			if !yield(a.GetService(), a.GetNumber()) {
				return
			}
		}
	}
}

// AddressesIn returns the records of the virtual addresses that a namespace holds, sorted by service.
func (s *State) AddressesIn(namespace string) iter.Seq[*logv1.VirtualAddress] {
	return func(yield func(*logv1.VirtualAddress) bool) {
		it := s.addresses.Root().Iterator()
		it.SeekPrefix([]byte(namespace + "/"))
		for _, r, ok := it.Next(); ok; _, r, ok = it.Next() {
			if !yield(r.value) {
				return
			}
		}
	}
}

// NextVirtualAddress returns the lowest virtual address number that has never been assigned.
func (s *State) NextVirtualAddress() uint32 { return uint32(s.addresses.Len()) + 1 }

// assignAddresses assigns virtual address numbers to services that do not have one. Each number must be either
// the next unused one, or the released number of the service that the assignment replaces. Otherwise, another
// entry has changed the addresses since this entry was validated, and assignAddresses returns ErrRevalidate so
// that the proposer chooses the numbers again.
//
// A service that is added back replaces itself. The proposer decides how long a released number stays unused.
func (s *State) assignAddresses(assigned []*logv1.VirtualAddress) error {
	if len(assigned) == 0 {
		return nil
	}
	addresses, next := s.addresses.Txn(), s.NextVirtualAddress()
	for _, a := range assigned {
		var available bool
		switch {
		case a.GetService() == "":
			return fmt.Errorf("%w: a virtual address requires a service", ErrInvalid)
		case a.GetReleased() != nil:
			return fmt.Errorf("%w: a virtual address cannot be assigned with a release time", ErrInvalid)
		case a.GetReplaces() == "":
			available = a.GetNumber() == next
			next++
		case namespaceOf(a.GetReplaces()) != namespaceOf(a.GetService()):
			return fmt.Errorf("%w: %s cannot reuse the virtual address of %s, which is in another namespace", ErrInvalid, a.GetService(), a.GetReplaces())
		default:
			old, _ := addresses.Delete([]byte(a.GetReplaces()))
			available = old.GetReleased() != nil && old.GetNumber() == a.GetNumber()
		}
		if _, had := addresses.Insert([]byte(a.GetService()), &logv1.VirtualAddress{Service: a.GetService(), Number: a.GetNumber()}); had || !available {
			return fmt.Errorf("%w: virtual address %d can no longer be assigned to %s", ErrRevalidate, a.GetNumber(), a.GetService())
		}
	}
	s.addresses = addresses.Commit()
	return nil
}

// namespaceOf returns the namespace of a service or workload name in the form "namespace/name".
func namespaceOf(name string) string {
	namespace, _, _ := strings.Cut(name, "/")
	return namespace
}

// releaseAddresses records the current time as the release time of the virtual addresses of deleted services.
func (s *State) releaseAddresses(services []string) error {
	if len(services) == 0 {
		return nil
	}
	addresses, now := s.addresses.Txn(), timestamppb.New(s.when)
	for _, service := range services {
		a, ok := addresses.Get([]byte(service))
		if !ok {
			return fmt.Errorf("%w: %s has no virtual address to release", ErrRevalidate, service)
		}
		addresses.Insert([]byte(service), &logv1.VirtualAddress{Service: service, Number: a.GetNumber(), Released: now})
	}
	s.addresses = addresses.Commit()
	return nil
}

// encodeAddress appends the canonical encoding of a virtual address to b. An address without a release time is
// encoded as in format 4, so that servers of different versions compute the same hash.
func encodeAddress(b []byte, a *logv1.VirtualAddress) []byte {
	b = encodeNumber(b, uint64(a.GetNumber()))
	if a.GetReleased() != nil {
		b = append(b, timeKey(a.GetReleased(), "")...)
	}
	return b
}

// checkAddresses returns an error unless the virtual addresses are valid and numbered consecutively from 1.
func (s *State) checkAddresses() error {
	given := make([]bool, s.addresses.Len())
	for a := range values(s.addresses) {
		n := a.GetNumber()
		if n == 0 || int(n) > len(given) || given[n-1] {
			return errors.New("the virtual addresses are not numbered consecutively")
		}
		if a.GetReplaces() != "" || a.GetReleased() != nil && !a.GetReleased().IsValid() {
			return fmt.Errorf("the virtual address of %s is invalid", a.GetService())
		}
		given[n-1] = true
	}
	return nil
}
