// Package tcptable reads the TCP sockets and the tracked connections of the Linux kernel, and closes sockets.
package tcptable
