package spec

import (
	"slices"
	"strings"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// This file checks the timeout and the retries of a rule, in both kinds of route.

// retriableGRPCStatuses lists the statuses on which Envoy can retry a call. None of them is the status of a denial.
var retriableGRPCStatuses = []string{"cancelled", "deadline-exceeded", "internal", "resource-exhausted", "unavailable"}

// isRetriableStatus reports whether a status can describe a temporary failure. Proxies deny requests with other statuses.
func isRetriableStatus(status uint32) bool {
	return status >= 500 && status <= 599 || status == 408 || status == 409 || status == 429
}

// hasRetries reports whether a rule replaces the default retry with retries of its own.
func hasRetries(rule *ztv1.RouteRule) bool {
	retry := rule.GetRetry()
	return retry != nil && (retry.Attempts == nil || retry.GetAttempts() > 0)
}

// ruleCopies returns the number of routes that a proxy needs for each path of a rule.
func ruleCopies(rule *ztv1.RouteRule) int {
	if hasRetries(rule) && !rule.GetRetry().GetNonIdempotent() {
		return 2 * max(1, len(rule.GetTo())) // idempotent methods have a route of their own
	}
	if slices.ContainsFunc(rule.GetTo(), func(b *ztv1.RouteBackend) bool { return b.GetStatus() == 500 }) {
		return len(rule.GetTo()) + 1 // gRPC calls have a route of their own
	}
	return max(1, len(rule.GetTo()))
}

func (r *documentChecker) checkTimeoutAndRetry(path string, rule *ztv1.RouteRule) {
	retry, at := rule.GetRetry(), path+".retry"
	unused := func(parent, because string, fields ...field) {
		for _, f := range fields {
			if f.set {
				r.report(codeNoUse, parent+"."+f.name, "Remove "+f.name+".", "%s has no effect, because %s", f.name, because)
			}
		}
	}
	switch {
	case rule.GetRedirect() != nil:
		unused(path, "a redirect forwards no request", field{"timeout", rule.GetTimeout() != nil}, field{"retry", retry != nil})
	case retry == nil:
	case !hasRetries(rule):
		unused(at, "attempts is 0", field{"statuses", len(retry.GetStatuses()) > 0}, field{"grpcStatuses", len(retry.GetGrpcStatuses()) > 0},
			field{"attemptTimeout", retry.GetAttemptTimeout() != nil}, field{"backoff", retry.GetBackoff() != nil},
			field{"nonIdempotent", retry.GetNonIdempotent()}, field{"budgetPercent", retry.GetBudgetPercent() > 0})
	default:
		r.checkRetryStatuses(at, retry)
		if r.document.hasValueAt(at+".budgetPercent") && retry.GetBudgetPercent() == 0 && !r.document.hasProblemNear(at+".budgetPercent") {
			r.report(codeRetryLimits, at+".budgetPercent", "Use a percentage from 1 to 100. To disable retries, set attempts to 0.", "budgetPercent must not be 0")
		}
		if total, each := rule.GetTimeout().AsDuration(), retry.GetAttemptTimeout().AsDuration(); total > 0 && each >= total {
			r.report(codeRetryLimits, at+".attemptTimeout", "", "attemptTimeout %s leaves no time for a retry, because the rule's timeout of %s includes all attempts",
				FormatDuration(each), FormatDuration(total))
		}
	}
}

func (r *documentChecker) checkRetryStatuses(path string, retry *ztv1.RouteRetry) {
	for i, status := range retry.GetStatuses() {
		if !isRetriableStatus(status) {
			r.report(codeRetryStatus, itemPath(path+".statuses", i), "Use 408, 409, 429 or a status from 500 to 599.", "status %d cannot be retried", status)
		}
	}
	for i, status := range retry.GetGrpcStatuses() {
		if !slices.Contains(retriableGRPCStatuses, status) {
			r.report(codeRetryStatus, itemPath(path+".grpcStatuses", i), "Use one of "+strings.Join(retriableGRPCStatuses, ", ")+".", "gRPC status %s cannot be retried", quote(status))
		}
	}
	if len(retry.GetGrpcStatuses()) > 0 && !retry.GetNonIdempotent() {
		r.report(codeNoUse, path+".grpcStatuses", "Set nonIdempotent if the rule's methods are safe to repeat, or remove grpcStatuses.",
			"grpcStatuses has no effect, because gRPC calls do not count as idempotent")
	}
}

// checkRetriedPort reports retries for a port with perConnection. They use other connections than the requests of other rules,
// and prefer another instance, so they would lose the login of the client's connection. The port may be nil.
func (c *setChecker) checkRetriedPort(d *Document, rulePath string, rule *ztv1.RouteRule, service Ref, port *ztv1.Port) {
	if hasRetries(rule) && port.GetPerConnection() {
		c.report(d, codeRetryPort, rulePath+".retry", "", "requests to port %s of %s cannot be retried, because the port has perConnection", port.GetName(), service)
	}
}
