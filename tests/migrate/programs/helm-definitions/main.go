// Prints the definitions that helm-controller registers, as a JSON list.
package main

import (
	"encoding/json"
	"log"
	"os"

	"github.com/k3s-io/helm-controller/pkg/crds"
)

func main() {
	definitions, err := crds.List()
	if err != nil {
		log.Fatal(err)
	}
	if err := json.NewEncoder(os.Stdout).Encode(definitions); err != nil {
		log.Fatal(err)
	}
}
