package importer

import (
	"bytes"
	"errors"
	"fmt"
	"strings"

	// Consul uses HCL version 1. The version 2 parser rejects typical Consul files, because they have blocks
	// inside lists.
	"github.com/hashicorp/hcl/hcl/ast"
	"github.com/hashicorp/hcl/hcl/parser"
	"github.com/hashicorp/hcl/hcl/scanner"
	hclstrconv "github.com/hashicorp/hcl/hcl/strconv"
	"github.com/hashicorp/hcl/hcl/token"
	"go.yaml.in/yaml/v3"

	"github.com/ztmesh/ztmesh/internal/manifest"
)

// readHCL passes each entry of an HCL file to visit. To support concatenated files, each repeated Kind attribute
// starts a new entry. It checks an entry's size and depth before it calls the parser, whose error handling takes
// quadratic time in the depth.
func readHCL(text []byte, visit func(*yaml.Node) error) error {
	s := scanner.New(text)
	s.Error = func(token.Pos, string) {} // the parser reports these errors
	var (
		open                  []int // the depth at each open bracket or brace
		depth, labels, values int
		start                 = token.Pos{Line: 1}
		previous              token.Token
		hasKind               bool
	)
	for t := s.Scan(); t.Type != token.EOF; t = s.Scan() {
		switch {
		case t.Type == token.IDENT || t.Type == token.STRING:
			labels++
		case t.Type == token.LBRACK || t.Type == token.LBRACE:
			open, depth, labels = append(open, depth), depth+max(labels, 1), 0
		case (t.Type == token.RBRACK || t.Type == token.RBRACE) && len(open) > 0:
			open, depth, labels = open[:len(open)-1], open[len(open)-1], 0
		case t.Type != token.COMMENT:
			labels = 0
		}
		if t.Type == token.ASSIGN && depth == 0 && strings.EqualFold(strings.Trim(previous.Text, `"`), "kind") {
			if hasKind {
				if err := readHCLEntry(text[start.Offset:previous.Pos.Offset], start.Line, visit); err != nil {
					return err
				}
				start, values = previous.Pos, 0
			}
			hasKind = true
		}
		if t.Type != token.COMMENT {
			previous = t
		}
		if values++; values > manifest.MaxValues || t.Pos.Offset+len(t.Text)-start.Offset > manifest.MaxBytes {
			return manifest.TooLarge(start.Line)
		}
		if depth > manifest.MaxDepth {
			return syntaxError(t.Pos.Line, fmt.Sprintf("the file is nested more than %d levels deep", manifest.MaxDepth))
		}
	}
	return readHCLEntry(text[start.Offset:], start.Line, visit)
}

// readHCLEntry parses one entry, which starts on the given line.
func readHCLEntry(text []byte, line int, visit func(*yaml.Node) error) error {
	// The HCL parser silently drops an incomplete assignment at the end of a file. Append another line so
	// that the parser reports an error instead.
	const end = "\nend = true\n"
	h := hclConverter{offset: line - 1}
	file, err := parser.Parse(append(text[:len(text):len(text)], end...))
	if at := new(parser.PosError); errors.As(err, &at) {
		return syntaxError(min(h.line(at.Pos), line+bytes.Count(text, []byte("\n"))), at.Err.Error())
	} else if err != nil {
		return syntaxError(line, err.Error())
	}
	items := file.Node.(*ast.ObjectList).Items
	if last := items[len(items)-1]; len(last.Keys) != 1 || last.Keys[0].Token.Text != "end" {
		return syntaxError(h.line(last.Pos()), "the file ends in the middle of an entry")
	}
	if len(items) == 1 {
		return nil
	}
	root := h.mapping(items[:len(items)-1], h.line(items[0].Pos()))
	if h.bad != nil {
		return h.bad
	}
	return visit(root)
}

func syntaxError(line int, message string) error {
	return &manifest.Error{Line: line, Message: message}
}

// hclConverter converts an HCL syntax tree to a YAML node tree. It records a syntax error for any value that
// it cannot convert.
type hclConverter struct {
	offset int // the number of lines before the entry
	bad    error
}

func (h *hclConverter) line(at token.Pos) int { return h.offset + at.Line }

// mapping converts an HCL object to a YAML mapping. Blocks with the same name are combined into a list.
func (h *hclConverter) mapping(items []*ast.ObjectItem, line int) *yaml.Node {
	out := &yaml.Node{Kind: yaml.MappingNode, Line: line}
	blocks := map[string]*yaml.Node{}
	for _, item := range items {
		key, value := h.scalar(item.Keys[0].Token), h.value(item.Val)
		if len(item.Keys) > 1 { // a block with labels
			value = h.mapping([]*ast.ObjectItem{{Keys: item.Keys[1:], Val: item.Val}}, key.Line)
		}
		switch first := blocks[key.Value]; {
		case value.Kind != yaml.MappingNode:
		case first == nil:
			blocks[key.Value] = value
		default:
			if first.Kind == yaml.MappingNode {
				*first = yaml.Node{Kind: yaml.SequenceNode, Line: first.Line, Content: []*yaml.Node{new(*first)}}
			}
			first.Content = append(first.Content, value)
			continue
		}
		out.Content = append(out.Content, key, value)
	}
	return out
}

func (h *hclConverter) value(n ast.Node) *yaml.Node {
	switch n := n.(type) {
	case *ast.ObjectType:
		return h.mapping(n.List.Items, h.line(n.Pos()))
	case *ast.LiteralType:
		return h.scalar(n.Token)
	case *ast.ListType:
		out := &yaml.Node{Kind: yaml.SequenceNode, Line: h.line(n.Pos())}
		for _, item := range n.List {
			out.Content = append(out.Content, h.value(item))
		}
		return out
	}
	h.bad = syntaxError(h.offset+1, "a value is missing")
	return &yaml.Node{}
}

func (h *hclConverter) scalar(t token.Token) *yaml.Node {
	return &yaml.Node{Kind: yaml.ScalarNode, Tag: "!!str", Line: h.line(t.Pos), Value: strings.ToValidUTF8(h.text(t), "\ufffd")}
}

func (h *hclConverter) text(t token.Token) string {
	switch t.Type {
	case token.STRING: // Token.Value would panic on a string that it cannot unquote
		text, err := hclstrconv.Unquote(t.Text)
		if err != nil {
			h.bad = syntaxError(h.line(t.Pos), "the string "+t.Text+" is not valid")
		}
		return text
	case token.HEREDOC:
		return t.Value().(string)
	}
	return t.Text
}
