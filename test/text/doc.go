// Package text tests that every string in a document stays text. Validation must reject a hostile value and name its
// location, or else real proxies must accept their configuration and deliver the value unchanged.
package text
