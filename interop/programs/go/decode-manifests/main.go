// Command decode-manifests reads manifests with the decoder that kubectl and Helm use.
//
// The standard input is a JSON list with the text of each file. The standard output is a JSON list
// with the objects of each file, or with null for a file that Kubernetes refuses.
package main

import (
	"encoding/json"
	"errors"
	"io"
	"log"
	"os"
	"strings"

	kjson "k8s.io/apimachinery/pkg/util/json"
	"k8s.io/apimachinery/pkg/util/yaml"
)

func main() {
	var files []string
	if err := json.NewDecoder(os.Stdin).Decode(&files); err != nil {
		log.Fatal(err)
	}
	results := make([][]any, len(files))
	for index, file := range files {
		results[index] = decode(file)
	}
	if err := json.NewEncoder(os.Stdout).Encode(results); err != nil {
		log.Fatal(err)
	}
}

func decode(file string) []any {
	decoder := yaml.NewYAMLOrJSONDecoder(strings.NewReader(file), 4096)
	objects := []any{}
	for {
		var document json.RawMessage
		err := decoder.Decode(&document)
		if errors.Is(err, io.EOF) {
			return objects
		}
		var object map[string]any
		if err != nil || (len(document) > 0 && kjson.Unmarshal(document, &object) != nil) {
			return nil
		}
		if object != nil {
			objects = append(objects, object)
		}
	}
}
