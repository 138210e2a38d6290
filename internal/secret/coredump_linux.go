package secret

import "golang.org/x/sys/unix"

// KeepOutOfDumps disables core dumps for this process. It also prevents other processes of the same user from
// reading this process's memory. Child processes inherit the core dump limit, so an Envoy that this process
// starts cannot dump its private keys either.
func KeepOutOfDumps() error {
	if err := unix.Prctl(unix.PR_SET_DUMPABLE, 0, 0, 0, 0); err != nil {
		return err
	}
	var limit unix.Rlimit
	if err := unix.Getrlimit(unix.RLIMIT_CORE, &limit); err != nil || limit.Max == 0 {
		return err
	}
	// Disable core dumps by setting the core file size limit to 1 byte, which is too small for any dump. A
	// limit of 0 is not used, because the kernel ignores a limit of 0 when dumps are piped to a program such
	// as systemd-coredump. See core(5).
	return unix.Setrlimit(unix.RLIMIT_CORE, &unix.Rlimit{Cur: 1, Max: 1})
}
