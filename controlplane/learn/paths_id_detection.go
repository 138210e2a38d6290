package learn

import (
	"regexp"
	"slices"
	"strings"
)

// This file classifies single path segments by their spelling. A segment is either a value, which the caller chooses,
// or a route name, which the application's code contains.

// ids matches path segments that look like resource IDs.
var ids = regexp.MustCompile(`^(` + strings.Join([]string{
	`-?\d+([.,:_-]\d+)*`,              // numbers, versions, IP addresses, ranges, and lists
	`v\d+(\.\d+){2,}.*`,               // release numbers
	`\d{4}-\d\d.*`,                    // dates and times
	`[[:xdigit:]-]{8,}`,               // hashes and UUIDs
	`[[:alpha:]]+[-_]?\d{4,}`,         // a prefix and a number
	`[A-Z]{2,}(-[A-Z\d]+)*-[A-Z\d]+`,  // ticket numbers and SKUs
	`\d{2,}(-[a-z\d]+)+`,              // a number and a slug
	`(\d+|[[:xdigit:]-]{8,})\.[a-z]+`, // an ID and a file extension
	`.+@.+\..+`,                       // email addresses
}, "|") + `)$`)

var (
	apiVersion = regexp.MustCompile(`^v\d+((alpha|beta|p)\d*)+$`)
	// hashedAsset matches the file names that bundlers generate. The first group is the possible hash.
	hashedAsset = regexp.MustCompile(`[.-]([\w-]{8}|[[:alnum:]]{8,})(\.chunk|\.min|\.bundle)?\.(m?js|css|woff2?|svg|png|jpg|webp|wasm)(\.map)?$`)
	// caseChanges matches the places at which a random string differs from a name in camel case.
	caseChanges = regexp.MustCompile(`[a-z][A-Z]{2}|[A-Z][a-z][A-Z]|\d[[:alpha:]]`)
)

// isID reports whether a path segment looks like an ID. Versions and words that contain a digit, such as v2
// and oauth2, are not IDs.
func isID(segment string) bool {
	switch { // most segments are plain words or numbers, which need no regular expression
	case !strings.ContainsFunc(segment, func(c rune) bool { return c < 'a' || c > 'z' }):
		return false
	case !strings.ContainsFunc(segment, func(c rune) bool { return c < '0' || c > '9' }):
		return true
	}
	if strings.Contains(segment, ".") {
		if m := hashedAsset.FindStringSubmatch(segment); m != nil && (caseChanges.MatchString(m[1]) || ids.MatchString(m[1])) {
			return true
		}
	}
	digits := 0
	for _, c := range []byte(segment) {
		if c >= '0' && c <= '9' {
			digits++
		}
	}
	const tokenLength, tokenDigits = 16, 4 // ULIDs, base64 keys, and similar tokens
	switch {
	case segment[0] == 'v' && (digits == len(segment)-1 && digits < 4 || apiVersion.MatchString(segment)), isServiceName(segment):
		return false
	case len(segment) >= tokenLength && digits >= tokenDigits, len(segment) >= 10 && len(caseChanges.FindAllString(segment, -1)) >= 3:
		return true
	}
	return (digits > 0 || strings.Contains(segment, "@")) && ids.MatchString(segment)
}

var serviceName = regexp.MustCompile(`^([a-z]\w*\.)+[A-Z][a-z][[:alnum:]]+$`)

// isServiceName reports whether a segment is the full name of a protobuf service, as in the paths of gRPC, gRPC-Web,
// Connect, and Twirp.
func isServiceName(segment string) bool {
	return strings.Contains(segment, ".") && serviceName.MatchString(segment)
}

func setOf(words string) map[string]bool {
	set := map[string]bool{}
	for word := range strings.FieldsSeq(words) {
		set[word] = true
	}
	return set
}

// These lists are English, so they do not recognize the route names of other languages.
var (
	verbs = setOf(`accept activate add apply approve archive assign authorize backup batch bulk calculate cancel capture check clear clone
		close complete confirm convert copy count create deactivate decline delete describe disable download edit enable execute export fetch
		find finish flush follow generate get import invite list load lock login logout lookup merge migrate move notify patch pause ping post
		preview process publish purge put query read rebuild reconcile redeem refresh refund register reindex reject reload remove rename renew
		reopen replay resend reset resolve restart restore resume retry revoke rotate run save scan schedule search send set share signin signup
		start stop submit subscribe suggest suspend sync test transfer trigger unlock unsubscribe update upload upsert validate verify view watch write`)

	// containers hold the routes of an application, never values.
	containers = setOf(`actions actuator admin ajax analytics api apis app auth commands debug graphql internal manage management metrics oauth oauth2
		operations ops private public rest rpc services settings stats status system tools twirp .well-known`)

	commonRoutes = setOf(`about account active all autocomplete avatar billing cache callback cart checkout config current daily dashboard default
		featured feed health healthz help history home index info latest live livez me metadata mine monthly new overview password pending popular
		profile ready readyz recent schema security self summary token top trending usage version weekly ws yearly`)

	// singulars are the words, other than plurals, that usually precede a value.
	singulars = setOf(`article author blog branch brand bucket category channel city customer group item key org p package page people post
		product profile project r repo room s tag team tenant topic u user wiki`)

	// directories are the words that usually precede a file path.
	directories = setOf(`_next _nuxt assets blob build contents dist docs download downloads files images img media objects raw static storage tree uploads vendor`)

	assetTypes = setOf(`avif css eot gif ico jpeg jpg js map mjs mp3 mp4 otf pdf png svg ttf wasm webm webp woff woff2`)

	locale    = regexp.MustCompile(`^(ar|cs|da|de|el|en|es|fi|fr|he|hi|hu|it|ja|ko|nb|nl|pl|pt|ro|ru|sv|th|tr|uk|vi|zh)([-_][[:alpha:]]{2})?$`)
	version   = regexp.MustCompile(`^v\d`)
	word      = regexp.MustCompile(`[A-Z]?[a-z]+|[A-Z]+|\d+`)
	plainName = regexp.MustCompile(`^_?[A-Z]?[a-z]+([-_.]?[A-Z]?[a-z]+)*$`)
	extension = regexp.MustCompile(`.\.([a-z][a-z\d]{0,4})$`)
)

func wordsOf(segment string) []string {
	words := word.FindAllString(segment, -1)
	for i, w := range words {
		words[i] = strings.ToLower(w)
	}
	return words
}

// isRouteName reports whether a segment is spelled like a name in the application's code, such as "search", "v2",
// "getUser", or "chat.delete".
func isRouteName(segment string) bool {
	if isContainer(segment) || segment[0] == '_' || segment[0] == '$' {
		return true
	}
	if !plainName.MatchString(segment) || isAsset(segment) {
		return false
	}
	words := wordsOf(segment)
	isKnown := func(w string) bool { return verbs[w] || commonRoutes[w] || containers[w] }
	const longestOperation = 4 // words; longer names are titles
	if len(words) == 1 || len(words) > longestOperation {
		return len(words) == 1 && isKnown(words[0])
	}
	return words[0] == "by" || slices.ContainsFunc(words, func(w string) bool { return verbs[w] }) || !slices.ContainsFunc(words, func(w string) bool { return !isKnown(w) })
}

// isContainer reports whether the segments that follow a segment are normally route names.
func isContainer(segment string) bool {
	return containers[segment] || version.MatchString(segment) || isServiceName(segment)
}

// isPlural reports whether a segment is spelled like an English plural.
func isPlural(segment string) bool {
	return len(segment) > 3 && plainName.MatchString(segment) && !isFile(segment) &&
		strings.HasSuffix(segment, "s") && !strings.HasSuffix(segment, "ss") && !strings.HasSuffix(segment, "us")
}

// isCollection reports whether the segment that follows a segment normally selects one item.
func isCollection(segment string) bool {
	return !isContainer(segment) && (isPlural(segment) || singulars[segment] || strings.HasPrefix(segment, "by-") || strings.HasPrefix(segment, "by_"))
}

func isFile(segment string) bool {
	return strings.Contains(segment, ".") && extension.MatchString(segment)
}

func isAsset(segment string) bool {
	m := extension.FindStringSubmatch(segment)
	return m != nil && assetTypes[m[1]]
}
