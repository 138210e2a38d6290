package intercept

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"os"
	"slices"
	"strconv"
	"strings"

	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"
)

// errOwned is returned when a running agent maintains the table that another process tries to delete.
var errOwned = errors.New("another process owns the table")

// An owner identifies the netlink socket of the process that loaded a table. The table's comment names its owner,
// and other processes leave the table alone while that socket is open. A lock file would not work, because agents
// share only a network namespace, and any user could take the name of an abstract socket.
type owner struct {
	port  uint32
	inode uint64
}

const (
	commentFormat = "ztagent socket %d inode %d transaction %d"
	tableUserData = 6 // NFTA_TABLE_USERDATA
)

func ownerOf(socket *nl.NetlinkSocket) (owner, error) {
	var info unix.Stat_t
	port, err := socket.GetPid()
	if err == nil {
		err = unix.Fstat(socket.GetFd(), &info)
	}
	return owner{port, info.Ino}, err
}

// comment returns the comment for a table. The transaction number distinguishes the table from saved copies of
// its earlier versions.
func (o owner) comment(transaction uint32) string {
	return fmt.Sprintf(commentFormat, o.port, o.inode, transaction)
}

// yieldsTo reports whether a table's comment names another owner whose socket is still open.
func (o owner) yieldsTo(comment string) bool {
	var other owner
	if _, err := fmt.Sscanf(comment, commentFormat, &other.port, &other.inode, new(uint32)); err != nil || other == o {
		return false
	}
	sockets, _ := os.ReadFile("/proc/thread-self/net/netlink") // without /proc, the table has no known owner
	for line := range strings.Lines(string(sockets)) {
		const protocol, port, inode = 1, 2, 9 // columns
		if f := strings.Fields(line); len(f) > inode && f[protocol] == strconv.Itoa(unix.NETLINK_NETFILTER) &&
			f[port] == fmt.Sprint(other.port) && f[inode] == fmt.Sprint(other.inode) {
			return true
		}
	}
	return false
}

// encodeComment returns the attribute that holds a table's comment, encoded as type, length and value.
func encodeComment(comment string) []byte {
	if comment == "" {
		return nil
	}
	return attribute(tableUserData, []byte{0, byte(len(comment) + 1)}, []byte(comment), []byte{0})
}

// tableComments returns the comment of each table that this package has created, keyed by the table's name.
func (q querier) tableComments() (map[string]string, error) {
	tables, err := q.ask(unix.NFT_MSG_GETTABLE, unix.NLM_F_DUMP)
	if err != nil {
		return nil, fmt.Errorf("list the nftables tables: %w", err)
	}
	comments := map[string]string{}
	for _, raw := range tables {
		fields := attributes(raw)
		if name, data := unix.ByteSliceToString(fields[unix.NFTA_TABLE_NAME]), fields[tableUserData]; strings.HasPrefix(name, prefix) {
			comments[name] = unix.ByteSliceToString(data[min(2, len(data)):])
		}
	}
	return comments, nil
}

// exclusive lists the pairs of sets that must have no common element in the tables of two workloads.
var exclusive = [][2]string{
	{"users", "users"},
	{"users", "exempt"},
	{"exempt", "users"},
	{"served", "served"},
	{"served", "listeners"},
	{"listeners", "served"},
	{"bridges", "bridges"},
}

// conflict returns an error if another of the given tables uses any of this table's Unix users, ports or bridges.
func (t table) conflict(kernel querier, tables map[string]string) error {
	for _, name := range slices.Sorted(maps.Keys(tables)) {
		for _, pair := range exclusive {
			i := slices.IndexFunc(t.sets, func(s set) bool { return s.name == pair[0] })
			if name == t.name || i < 0 {
				continue
			}
			theirs := kernel.elements(name, pair[1])
			for _, e := range t.sets[i].elements {
				if !slices.ContainsFunc(theirs, func(key []byte) bool { return bytes.Equal(key, e.key) }) {
					continue
				}
				what := map[datatype]string{uid: "Unix user %s belongs to", inetService: "port %s is used by", ifname: "interface %s belongs to"}[t.sets[i].key]
				return fmt.Errorf("interception for %s: %s %s on this host; give each workload its own users, ports and container networks. If %[3]s "+
					"no longer runs on this host, remove its rules with \"nft delete table inet %s\"",
					strings.TrimPrefix(t.name, prefix), fmt.Sprintf(what, e.text), strings.TrimPrefix(name, prefix), name)
			}
		}
	}
	return nil
}
