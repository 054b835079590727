// Answers the requests of interop/local/test_migration.py with k8s.io/csi-translation-lib, one JSON value per line.
//
// Each request comes with our answer. That is printed again from Kubernetes' own types, so that an empty field and a
// missing one differ only where they do for the API server.
package main

import (
	"encoding/json"
	"log"
	"os"

	core "k8s.io/api/core/v1"
	storage "k8s.io/api/storage/v1"
	translation "k8s.io/csi-translation-lib"
	"k8s.io/klog/v2"
)

type answer[T any] struct {
	Ok  *T     `json:",omitempty"`
	Err string `json:",omitempty"`
}

func main() {
	library, logger := translation.New(), klog.Background()
	for requests := json.NewDecoder(os.Stdin); requests.More(); {
		var call, driver string
		var input, ours json.RawMessage
		must(requests.Decode(&[]any{&call, &driver, &input, &ours}))
		plugin, _ := library.GetInTreeNameFromCSIName(driver)
		switch call {
		case "plugin":
			volume := core.PersistentVolume{Spec: *parse[core.PersistentVolumeSpec](input)}
			ofVolume, _ := library.GetInTreePluginNameFromSpec(&volume, nil)
			printBoth(ours, &[]string{plugin, ofVolume}, nil)
		case "class_to_csi":
			class, err := library.TranslateInTreeStorageClassToCSI(logger, plugin, parse[storage.StorageClass](input))
			printBoth(ours, class, err)
		case "volume_to_csi":
			volume, err := library.TranslateInTreePVToCSI(logger, parse[core.PersistentVolume](input))
			printBoth(ours, volume, err)
		case "volume_from_csi":
			volume, err := library.TranslateCSIPVToInTree(parse[core.PersistentVolume](input))
			printBoth(ours, volume, err)
		case "repair_handle":
			ids := parse[[2]string](input)
			handle, err := library.RepairVolumeHandle(driver, ids[0], ids[1])
			printBoth(ours, &handle, err)
		default:
			log.Fatalf("unknown call %q", call)
		}
	}
}

func printBoth[T any](ours json.RawMessage, result *T, err error) {
	theirs := answer[T]{Ok: result}
	if err != nil {
		theirs = answer[T]{Err: err.Error()}
	}
	must(json.NewEncoder(os.Stdout).Encode([]any{parse[answer[T]](ours), theirs}))
}

func parse[T any](text json.RawMessage) *T {
	value := new(T)
	must(json.Unmarshal(text, value))
	return value
}

func must(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
