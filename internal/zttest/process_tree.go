package zttest

import (
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"
)

// Children returns the IDs of a process's children. It returns nil on systems other than Linux.
func Children(pid int) (children []int) {
	lists, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/children", pid)) // the pattern is valid
	for _, list := range lists {
		text, _ := os.ReadFile(list) // the thread may have exited
		for field := range strings.FieldsSeq(string(text)) {
			if child, err := strconv.Atoi(field); err == nil {
				children = append(children, child)
			}
		}
	}
	return children
}

// Descendants returns the IDs of a process's children, of their children, and so on.
func Descendants(pid int) (all []int) {
	for _, child := range Children(pid) {
		all = append(append(all, child), Descendants(child)...)
	}
	return all
}

// AgentPID returns the ID of the agent, given the parent process of "ztagent run". The result is 0 between two agents.
// The parent's other children are the Envoy processes of earlier agents, which have their own process groups.
func (p *Process) AgentPID() int {
	for _, child := range Children(p.PID()) {
		if state, group := stat(child); state != "Z" && group == p.PID() {
			return child
		}
	}
	return 0
}

// stat returns the state and the group of a process. The state is empty if there is no such process.
func stat(pid int) (state string, group int) {
	text, _ := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	_, _ = fmt.Sscan(string(text[strings.LastIndexByte(string(text), ')')+1:]), &state, new(int), &group)
	return state, group
}

// awaitEnd waits until a killed process has closed its files. Its first thread becomes a zombie before the others end.
func awaitEnd(pid int) {
	for deadline := time.Now().Add(time.Minute); time.Now().Before(deadline); time.Sleep(5 * time.Millisecond) {
		threads, _ := os.ReadDir(fmt.Sprintf("/proc/%d/task", pid))
		if state, _ := stat(pid); state == "" || state == "Z" && len(threads) <= 1 {
			return
		}
	}
}
