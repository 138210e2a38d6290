// Package disk injects disk faults into real servers. It flips bits, truncates files, fails fsync calls, and
// fills the disk. After each fault, the server must either have all data that the cluster has acknowledged,
// or refuse to start. If the server refuses to start, the test reseeds it from its peers.
//
// ZT_DISK_CYCLES sets the number of cycles (5, or 40 in the full tier). ZT_SEED determines the faults; each run prints its
// seed so that you can replay it. The suite requires root to mount a small file system, and strace to inject
// fsync failures.
package disk
