package main

import (
	"fmt"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// accessFromProto converts a request from the admin API, so that the output is the same as through a gateway.
func accessFromProto(r *ztv1.AccessRequest) logintoken.AccessRequest {
	out := logintoken.AccessRequest{
		ID: r.GetId(), Grant: r.GetGrant(), Gateway: r.GetGateway(), Provider: r.GetProvider(), Subject: r.GetSubject(), Name: r.GetName(),
		Reason: r.GetReason(), Seconds: uint32(r.GetDuration().GetSeconds()), State: r.GetState(),
		Requested: r.GetRequested().AsTime(), Until: r.GetUntil().AsTime(), DecidedBy: r.GetDecidedBy(), NameVerified: r.GetNameVerified(),
	}
	if r.GetDecided() != nil {
		out.Decided = r.GetDecided().AsTime()
	}
	return out
}

func secondsText(seconds uint32) string { return periodText(time.Duration(seconds) * time.Second) }

// requestText describes a request with the facts that an approver needs.
func requestText(r logintoken.AccessRequest) string {
	return fmt.Sprintf("request %s of %s for %s (subject %s/%s, %s, reason %q)", r.ID, r.Requester(), r.Grant, r.Provider, r.Subject, secondsText(r.Seconds), r.Reason)
}

// printAccess prints a request as JSON or YAML, or else one line of text.
func (a *app) printAccess(r logintoken.AccessRequest, format string, args ...any) error {
	return a.print(r, func() error {
		_, err := fmt.Fprintln(a.out, printable(fmt.Sprintf(format, args...)))
		return err
	})
}

// printDecided prints the outcome of a request. It returns an error unless the request is in the wanted state and the
// proxies have applied that state.
func (a *app) printDecided(r logintoken.AccessRequest, want string) error {
	text := requestText(r) + " is " + r.State
	if r.State == "approved" {
		text += " until " + localTime(r.Until)
	}
	if r.DecidedBy != "" && r.State != "expired" {
		text += ", by " + r.DecidedBy
	}
	if r.Comment != "" {
		text += fmt.Sprintf(": %q", r.Comment)
	}
	switch err := a.printAccess(r, "%s", text); {
	case err != nil:
		return err
	case r.State == "pending":
		return &codedError{exitUnconfirmed, withHint(fmt.Errorf("request %s was not decided in time", r.ID), "repeat the command to keep waiting")}
	case r.State != want:
		return &codedError{code: exitDenied}
	case r.Unconfirmed:
		return &codedError{exitUnconfirmed, withHint(fmt.Errorf("request %s is %s, but not every proxy has confirmed that yet", r.ID, r.State),
			"the proxies apply the change as soon as they can; an admin can check them with \"ztctl status\"")}
	}
	return nil
}

func (a *app) printAccessList(list logintoken.AccessList) error {
	if list.Requests == nil {
		list.Requests = []logintoken.AccessRequest{}
	}
	if list.Truncated {
		a.note("the list is incomplete; select a namespace with -n")
	}
	return a.print(list, func() error {
		var requests, grants [][]string
		for _, r := range list.Requests {
			left := ""
			if r.State == "pending" || r.State == "approved" {
				left = shortDuration(r.Until.Sub(a.now()))
			}
			requests = append(requests, []string{
				r.ID, r.Grant, r.Requester(), secondsText(r.Seconds), r.State, shortDuration(a.now().Sub(r.Requested)), left, r.DecidedBy, r.Subject, r.Reason,
			})
		}
		if len(requests) == 0 {
			a.note("there are no access requests")
		} else if err := a.printTable("ID GRANT USER FOR STATE AGE EXPIRES DECIDED-BY SUBJECT REASON", requests); err != nil {
			return err
		}
		for _, g := range list.Grants {
			grants = append(grants, []string{g.Grant, strings.Join(g.Services, ","), secondsText(g.MaxSeconds)})
		}
		if len(grants) == 0 {
			return nil
		}
		fmt.Fprintln(a.out)
		return a.printTable("REQUESTABLE-GRANT SERVICES MAX-DURATION", grants)
	})
}
