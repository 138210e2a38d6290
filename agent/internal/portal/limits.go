package portal

import "time"

// These constants limit the requests of an instance. The servers limit the rate of each gateway.
const (
	// requestsPerMinute applies to each client. The proxy has the same limit, but counts separately for each certificate.
	requestsPerMinute = 3000

	maxActive     = 64 // the agent's other calls share the connection, which allows 250 streams
	maxWaiting    = 1024
	maxFromClient = 48
)

const (
	requestTimeout = 45 * time.Second
	maxBody        = 128 << 10
	maxHeaders     = 96 << 10
)
