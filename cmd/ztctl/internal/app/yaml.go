package app

import (
	"bytes"
	"encoding/json"
	"errors"
	"strings"

	"go.yaml.in/yaml/v3"
)

// jsonToYAML converts JSON to block-style YAML, preserving the field order.
func jsonToYAML(raw []byte) ([]byte, error) {
	var n yaml.Node
	if err := yaml.Unmarshal(raw, &n); err != nil {
		return nil, err
	}
	setBlockStyle(&n)
	var b bytes.Buffer
	enc := yaml.NewEncoder(&b)
	enc.SetIndent(2)
	err := errors.Join(enc.Encode(&n), enc.Close())
	return escapeUnsafe(b.Bytes()), err
}

func setBlockStyle(n *yaml.Node) {
	if n.Kind != yaml.ScalarNode || n.Tag != "!!str" {
		n.Style = 0
	} else if n.Style = 0; strings.ContainsFunc(n.Value, isUnsafeInText) {
		n.Style = yaml.DoubleQuotedStyle
	} else if strings.Contains(n.Value, "\n") {
		n.Style = yaml.LiteralStyle
	}
	for _, c := range n.Content {
		setBlockStyle(c)
	}
}

// YAMLToJSON converts a YAML document to JSON, preserving the field order.
func YAMLToJSON(text []byte) ([]byte, error) {
	var n yaml.Node
	if err := yaml.Unmarshal(text, &n); err != nil {
		return nil, err
	}
	var b bytes.Buffer
	err := writeJSON(&b, &n)
	return b.Bytes(), err
}

func writeJSON(b *bytes.Buffer, n *yaml.Node) error {
	switch n.Kind {
	case yaml.DocumentNode:
		return writeJSON(b, n.Content[0])
	case yaml.MappingNode, yaml.SequenceNode:
		open, end := byte('['), byte(']')
		if n.Kind == yaml.MappingNode {
			open, end = '{', '}'
		}
		b.WriteByte(open)
		for i, c := range n.Content {
			if i > 0 && (n.Kind == yaml.SequenceNode || i%2 == 0) {
				b.WriteByte(',')
			} else if i > 0 {
				b.WriteByte(':')
			}
			if err := writeJSON(b, c); err != nil {
				return err
			}
		}
		b.WriteByte(end)
		return nil
	}
	var v any
	if err := n.Decode(&v); err != nil {
		return err
	}
	raw, err := json.Marshal(v)
	b.Write(raw)
	return err
}

// YAMLComment formats each argument as one comment line.
func YAMLComment(lines ...string) string {
	var b strings.Builder
	for _, line := range lines {
		b.WriteString("# " + strings.Join(strings.Fields(Printable(line)), " ") + "\n")
	}
	return b.String()
}
