// Package standbyend names the reasons why a disconnected instance leaves standby. They are stored in the log, and are the values
// of Proxy.standby_ended.
package standbyend

// An instance returns to standby if the cause goes away, as when a Block is lifted.
const (
	Expired  = "expired"  // its certificate has expired
	Outdated = "outdated" // it has missed a change that removes access to it
	Replaced = "replaced" // another instance of its workload has proven its address
)
