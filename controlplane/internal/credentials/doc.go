// Package credentials handles the values of Credentials on a server. It checks and seals new values, decides which
// values a change to the documents suspends, and delivers each value to the agents that need it.
// It also seals the other secrets that the credential key protects, such as login keys and ACME keys.
//
// A value is in the clear only in memory, between the API request and Keyring.Seal, and between Keyring.Open and the
// response to a proxy or agent. No error in this package quotes a value or any part of it.
package credentials
