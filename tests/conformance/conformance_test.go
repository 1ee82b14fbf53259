// Package conformance builds the Kubernetes end-to-end test program from the
// published k8s.io/kubernetes module: go test -c -o e2e.test .
package conformance

import (
	"flag"
	"fmt"
	"maps"
	"os"
	"reflect"
	"slices"
	"testing"
	"time"
	"unsafe"

	"k8s.io/component-base/version"
	conformancedata "k8s.io/kubernetes/test/conformance/testdata"
	"k8s.io/kubernetes/test/e2e"
	"k8s.io/kubernetes/test/e2e/framework"
	"k8s.io/kubernetes/test/e2e/framework/config"
	"k8s.io/kubernetes/test/e2e/framework/testfiles"
	manifests "k8s.io/kubernetes/test/e2e/testing-manifests"
	"k8s.io/kubernetes/test/fixtures"
	"k8s.io/kubernetes/test/utils/image"

	// The feature names have to be registered before any suite.
	_ "k8s.io/kubernetes/test/e2e/feature"

	// Every suite that holds a conformance test, plus autoscaling and the
	// storage extras, which hold none but are useful against a real cluster.
	_ "k8s.io/kubernetes/test/e2e/apimachinery"
	_ "k8s.io/kubernetes/test/e2e/apps"
	_ "k8s.io/kubernetes/test/e2e/architecture"
	_ "k8s.io/kubernetes/test/e2e/auth"
	_ "k8s.io/kubernetes/test/e2e/autoscaling"
	_ "k8s.io/kubernetes/test/e2e/common"
	_ "k8s.io/kubernetes/test/e2e/dra"
	_ "k8s.io/kubernetes/test/e2e/instrumentation"
	_ "k8s.io/kubernetes/test/e2e/invariants"
	_ "k8s.io/kubernetes/test/e2e/kubectl"
	_ "k8s.io/kubernetes/test/e2e/network"
	_ "k8s.io/kubernetes/test/e2e/node"
	_ "k8s.io/kubernetes/test/e2e/scheduling"
	_ "k8s.io/kubernetes/test/e2e/storage"
	_ "k8s.io/kubernetes/test/e2e/storage/csimock"
	_ "k8s.io/kubernetes/test/e2e/storage/external"

	// Optional hooks of the framework: failure dumps, metrics, node helpers.
	_ "k8s.io/kubernetes/test/e2e/framework/debug/init"
	_ "k8s.io/kubernetes/test/e2e/framework/metrics/init"
	_ "k8s.io/kubernetes/test/e2e/framework/node/init"
	_ "k8s.io/kubernetes/test/utils/ktesting/format"
)

// builtImages are the images that the scripts in images/ assemble, by the names that they use.
var builtImages = map[string]image.ImageID{
	"APIServer":        image.APIServer,
	"Agnhost":          image.Agnhost,
	"AgnhostPrev":      image.AgnhostPrev,
	"BusyBox":          image.BusyBox,
	"Etcd":             image.Etcd,
	"GlibcDnsTesting":  image.GlibcDnsTesting,
	"Kitten":           image.Kitten,
	"Nautilus":         image.Nautilus,
	"Nginx":            image.Nginx,
	"NginxNew":         image.NginxNew,
	"NonRoot":          image.NonRoot,
	"Nonewprivs":       image.Nonewprivs,
	"Pause":            image.Pause,
	"ResourceConsumer": image.ResourceConsumer,
}

func TestMain(m *testing.M) {
	showVersion := flag.Bool("version", false, "print the version and exit")
	listConformance := flag.Bool("list-conformance-tests", false, "print the embedded conformance.yaml and exit")
	listImages := flag.Bool("list-built-images", false, "print the name and reference of each image to build, and exit")
	podTimeout := flag.Duration("pod-timeout", 0, "maximum time to wait for a pod to start or be deleted (0: upstream's 2 to 15 minutes)")
	config.CopyFlags(config.Flags, flag.CommandLine)
	framework.RegisterCommonFlags(flag.CommandLine)
	framework.RegisterClusterFlags(flag.CommandLine)
	flag.Parse()

	if flag.NArg() > 0 {
		fmt.Fprintln(os.Stderr, "unexpected arguments:", flag.Args())
		os.Exit(2)
	}
	if *showVersion {
		fmt.Println(version.Get())
		return
	}
	if *listImages {
		for _, name := range slices.Sorted(maps.Keys(builtImages)) {
			fmt.Printf("%s\t%s\n", name, image.GetE2EImage(builtImages[name]))
		}
		return
	}

	// Manifests that the tests read; all of them are embedded in the module.
	testfiles.AddFileSource(manifests.GetE2ETestingManifestsFS())
	testfiles.AddFileSource(fixtures.GetTestFixturesFS())
	testfiles.AddFileSource(conformancedata.GetConformanceTestdataFS())

	if *listConformance {
		data, err := testfiles.Read("test/conformance/testdata/conformance.yaml")
		if err != nil {
			fmt.Fprintln(os.Stderr, err)
			os.Exit(1)
		}
		os.Stdout.Write(data)
		return
	}

	framework.AfterReadingAllFlags(&framework.TestContext)
	if *podTimeout > 0 {
		capPodTimeouts(*podTimeout)
	}
	if root := framework.TestContext.RepoRoot; root != "" {
		testfiles.AddFileSource(testfiles.RootFileSource{Root: root})
	}
	os.Exit(m.Run())
}

// capPodTimeouts lowers the framework's timeouts for pods. The framework keeps
// them in an unexported field that no flag sets.
func capPodTimeouts(d time.Duration) {
	field := reflect.ValueOf(&framework.TestContext).Elem().FieldByName("timeouts")
	t := (*framework.TimeoutContext)(unsafe.Pointer(field.UnsafeAddr()))
	for _, v := range []*time.Duration{&t.PodStart, &t.PodStartShort, &t.PodStartSlow, &t.PodDelete} {
		*v = min(*v, d)
	}
}

func TestE2E(t *testing.T) { e2e.RunE2ETests(t) }
