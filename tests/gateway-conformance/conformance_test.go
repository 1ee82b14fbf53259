// The entry point of the Gateway API's conformance program.
package conformance_test

import (
	"flag"
	"fmt"
	"io/fs"
	"log"
	"regexp"
	"testing"

	"sigs.k8s.io/gateway-api/conformance"
)

func TestMain(m *testing.M) {
	listImages := flag.Bool("list-images", false, "print the images that the tests run, and exit")
	flag.Parse()
	if !*listImages {
		m.Run()
	} else if err := printImages(conformance.Manifests); err != nil {
		log.Fatal(err)
	}
}

func printImages(manifests fs.FS) error {
	image := regexp.MustCompile(`image: (\S+)`)
	return fs.WalkDir(manifests, ".", func(path string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() {
			return err
		}
		text, err := fs.ReadFile(manifests, path)
		for _, match := range image.FindAllSubmatch(text, -1) {
			fmt.Printf("%s\n", match[1])
		}
		return err
	})
}

func TestConformance(t *testing.T) {
	conformance.RunConformance(t)
}
