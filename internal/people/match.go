package people

import (
	"cmp"
	"slices"
	"strings"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Kind is the way in which a name matches a person. A lower value is more trustworthy.
type Kind int

// The kinds before ForeignSubject are set by the provider. The others do not reliably identify the intended person.
const (
	Subject Kind = iota
	VerifiedEmail
	ProviderSubject // the sub claim, if the provider has a subjectClaim
	ForeignSubject  // the name starts with one provider, but the whole name is a subject at another provider
	Username
	RequesterName // an access request does not record whether this is an email address or a user name
	UnverifiedEmail
	None
)

// String returns the noun for a kind of name.
func (k Kind) String() string {
	return [...]string{
		"subject", "verified email address", "sub claim", "subject at another provider", "user name",
		"name in an access request", "unverified email address", "none",
	}[k]
}

// Reliable reports whether the provider vouches for this kind of name.
func (k Kind) Reliable() bool { return k < ForeignSubject }

// KindOf returns the most trustworthy way in which a text matches a login, or None.
func KindOf(text string, s *ztv1.Session) Kind {
	switch {
	case text == "":
		return None
	case text == s.GetSubject():
		return Subject
	case equalFoldASCII(text, s.GetEmail()):
		return VerifiedEmail
	case text == s.GetProviderSubject():
		return ProviderSubject
	case strings.EqualFold(text, s.GetUsername()):
		return Username
	case strings.EqualFold(text, s.GetUnverifiedEmail()), strings.EqualFold(text, s.GetEmail()):
		return UnverifiedEmail
	}
	return None
}

// equalFoldASCII is like strings.EqualFold, but a look-alike such as the Kelvin sign does not equal an ASCII letter.
// The provider has verified such an address for a different mailbox.
func equalFoldASCII(a, b string) bool { return len(a) == len(b) && strings.EqualFold(a, b) }

// Person is a person whom a name matches.
type Person struct {
	ID
	Kind Kind
	// Email is a verified email address of the person, if one is known.
	Email string
	// Logins is the number of the person's current logins.
	Logins int

	reading int // the index of the reading that matches
}

// Result lists the people whom a name matches.
type Result struct {
	// Best holds the people who match in the most trustworthy way. All unreliable kinds count as one way.
	Best []Person
	// Others holds the people who match in a less trustworthy way.
	Others []Person
}

// One returns the person whom the name identifies. It returns false if the name is unknown, ambiguous or unreliable.
func (r Result) One() (Person, bool) {
	if len(r.Best) != 1 || !r.Best[0].Kind.Reliable() {
		return Person{}, false
	}
	return r.Best[0], true
}

// Directory holds what the servers know about some people.
type Directory struct {
	Logins   []*ztv1.Session
	Requests []*ztv1.AccessRequest
	// Gaps has a sentence for each part that could not be read.
	Gaps []string
	// Unreachable lists the servers that did not respond. Unless Unreplicated is true, the other servers have their logins.
	Unreachable  []string
	Unreplicated bool
}

// Find returns the people whom a name matches.
func (d *Directory) Find(n Name) Result {
	found := map[ID]Person{}
	for i, reading := range n.Readings {
		add := func(id ID, kind Kind) {
			if kind = n.kindAt(reading, id.Provider, kind); kind == None {
				return
			}
			if old, ok := found[id]; !ok || kind < old.Kind {
				found[id] = Person{ID: id, Kind: kind, reading: i}
			}
		}
		for _, s := range d.Logins {
			add(ID{s.Provider, s.Subject}, KindOf(reading.Subject, s))
		}
		for _, r := range d.Requests {
			if id := (ID{r.Provider, r.Subject}); reading.Subject == r.Subject {
				add(id, Subject)
			} else if strings.EqualFold(reading.Subject, r.Name) {
				add(id, RequesterName)
			}
		}
	}
	d.describe(found)
	return rank(found)
}

// kindAt limits a match of one reading to what it can mean at a provider.
func (n Name) kindAt(reading ID, provider string, kind Kind) Kind {
	literal, qualified := n.Literal()
	switch {
	case reading.Provider != "" && reading.Provider != provider:
		return None
	case reading.Provider != "" || !qualified || provider == literal.Provider:
		return kind
	case kind == Subject:
		return ForeignSubject
	}
	return None
}

// describe adds the email addresses and the numbers of logins.
func (d *Directory) describe(found map[ID]Person) {
	for _, s := range d.Logins {
		if p, ok := found[ID{s.Provider, s.Subject}]; ok {
			if p.Email = cmp.Or(p.Email, s.Email); !s.Ended {
				p.Logins++
			}
			found[p.ID] = p
		}
	}
}

func rank(found map[ID]Person) Result {
	byTrust := func(a, b Person) int {
		if !a.Kind.Reliable() && !b.Kind.Reliable() {
			return 0
		}
		return cmp.Or(cmp.Compare(a.Kind, b.Kind), cmp.Compare(a.reading, b.reading))
	}
	var all []Person
	for _, p := range found {
		all = append(all, p)
	}
	slices.SortFunc(all, func(a, b Person) int { return cmp.Or(byTrust(a, b), strings.Compare(a.String(), b.String())) })
	best := 0
	for best < len(all) && byTrust(all[0], all[best]) == 0 {
		best++
	}
	return Result{Best: all[:best:best], Others: all[best:]}
}

// Describe returns what is known about the person with an ID. The Kind is None if nothing is known.
func (d *Directory) Describe(id ID) Person {
	if p, ok := d.Find(Exact(id)).One(); ok && p.Kind == Subject {
		return p
	}
	return Person{ID: id, Kind: None}
}
