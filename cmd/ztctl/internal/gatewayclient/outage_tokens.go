package gatewayclient

import (
	"cmp"
	"context"
	"fmt"
	"regexp"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
)

// Only a server can sign the token for a tunnel. Each login therefore fetches the tokens for the user's services, which are
// used only while no server responds.

// fetchTimeout limits the delay that these tokens add to a login.
const fetchTimeout = 5 * time.Second

var instanceID = regexp.MustCompile(`^[0-9a-f]{32}$`)

// fetchOutageTokens saves the tokens for the services that a new login may reach. A failure only causes a message.
func (c *Client) fetchOutageTokens(ctx context.Context, login Login) {
	const consequence = "while all ztmesh servers are down, "
	limited, cancel := context.WithTimeout(ctx, fetchTimeout)
	defer cancel()
	var all logintoken.TunnelTokens
	err := c.post(limited, logintoken.CLITunnelsPath, login.Token, struct{}{}, &all)
	if err == nil && len(all.Services) > 0 {
		err = write(c.Store.outageFile(c.Gateway, login), all)
	}
	switch {
	case ctx.Err() != nil:
	case HasCode(err, logintoken.ProblemNotFound):
		c.User.Tell(fmt.Sprintf("note: "+consequence+"you can reach only the services that you have used with this login, until gateway %s and its servers are upgraded", c.Gateway))
	case err != nil:
		c.User.Tell(fmt.Sprintf("warning: "+consequence+"you can reach only the services that you have used with this login, because no tokens were saved in advance: %v", err))
	case all.Omitted > 0:
		c.User.Tell(fmt.Sprintf("note: "+consequence+"you can reach %d of your %d services; to add another one, connect to it once",
			len(all.Services), len(all.Services)+int(all.Omitted)))
	}
}

// outageService returns what was fetched with a login for a target's service.
func (c *Client) outageService(login Login, t Target) (s logintoken.TunnelToken, ok bool) {
	var all logintoken.TunnelTokens
	if !isCurrent(login) || read(c.Store.outageFile(c.Gateway, login), &all) != nil {
		return s, false
	}
	i := slices.IndexFunc(all.Services, func(s logintoken.TunnelToken) bool { return s.Host == t.Host })
	if i < 0 {
		return s, false
	}
	return all.Services[i], true
}

// withOutageChoices adds to the error of an exchange what a target could select instead while no server responds.
func (c *Client) withOutageChoices(err error, login Login, t Target) error {
	s, ok := c.outageService(login, t)
	if !ok || !HasCode(err, logintoken.ProblemUnavailable) {
		return err
	}
	var ports, instances choices
	for _, p := range s.Ports {
		ports.hosts = append(ports.hosts, fmt.Sprint(p.Number))
	}
	for _, i := range s.Instances {
		instances.hosts = append(instances.hosts, cmp.Or(i.Name, i.ID))
	}
	text := "ports: " + ports.summary()
	if len(instances.hosts) > 0 {
		text += "; instances: " + instances.summary()
	}
	return fmt.Errorf("%w Without the servers, you can select only what %s had when you logged in (%s)", err, t.Host, text)
}

// outageToken returns the token for a target from those that were fetched with a login, in the form that exchange returns.
func (c *Client) outageToken(login Login, t Target) (token Login, ok bool) {
	s, ok := c.outageService(login, t)
	if !ok {
		return token, false
	}
	ports := slices.DeleteFunc(s.Ports, func(p logintoken.TunnelPort) bool {
		return t.Port != 0 && p.Number != uint32(t.Port) || t.PortName != "" && p.Name != t.PortName
	})
	token = Login{Token: s.Token, Expires: login.Expires, User: login.User}
	if len(ports) == 1 { // otherwise, the gateway lists the choices
		token.Port = ports[0].Number
	}
	if t.Instance != "" && s.Instances != nil && !instanceID.MatchString(t.Instance) { // the gateway resolves all other selections
		token.Instances = slices.DeleteFunc(s.Instances, func(i logintoken.Instance) bool { return !i.Matches(t.Instance) })
		if len(token.Instances) != 1 {
			return token, false
		}
	}
	return token, len(ports) > 0 && isCurrent(token)
}
