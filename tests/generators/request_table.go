// Prints how upstream's API server parses URLs, for the tests of request.rs. It uses the Go module of the conformance tests:
//
//	go run -C tests/conformance ../generators/request_table.go >src/api/apiserver/routing/request_table.txt
package main

import (
	"fmt"
	"net/http"
	"strings"

	"k8s.io/apimachinery/pkg/util/sets"
	"k8s.io/apiserver/pkg/endpoints/request"
)

var (
	methods = []string{"GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"}
	paths   = strings.Fields(`
/ /api /api/ /api/v1 /api/v1/ /apis /apis/apps /apis/apps/ /apis/apps/v1 /apis/apps/v1/ /version /healthz/ping /openapi/v3/apis/apps/v1
/metrics/a/b/c /apix/v1/pods //api/v1/pods /api//v1/pods
/api/v1/pods /api/v1/pods/ /api/v1/pods/p /api/v1/pods/p/exec /api/v1//pods /api/v1/nodes/n/proxy/metrics/ /api/v1/pods/p%2Fexec /api/v1/%70ods
/api/v1/namespaces /api/v1/namespaces/ /api/v1/namespaces/n /api/v1/namespaces/n/ /api/v1/namespaces/n/status /api/v1/namespaces/n/finalize
/api/v1/namespaces/n/finalize/x /api/v1/namespaces/n/pods /api/v1/namespaces/n/pods/ /api/v1/namespaces/n/pods/p /api/v1/namespaces/n/pods/p/
/api/v1/namespaces/n/pods/p/log /api/v1/namespaces/n/pods/p/status/x /api/v1/namespaces/n/services/http:s:80/proxy/a//b/
/api/v1/namespaces/n/namespaces /api/v1/namespaces/n/namespaces/m /api/v1/namespaces//pods /api/v1/namespaces//pods/p /api/v1/namespaces/n//p
/api/v1/namespaces/n%2Fpods/p /api/v1/namespaces/watch/pods /api/v1/namespaces/n/watch/pods
/api/v1/watch /api/v1/watch/ /api/v1/watch/pods /api/v1/watch/pods/p /api/v1/watch/namespaces /api/v1/watch/namespaces/n
/api/v1/watch/namespaces/n/pods /api/v1/watch/namespaces/n/pods/p /api/v1/watch/namespaces/n/pods/p/status
/api/v1/proxy /api/v1/proxy/nodes/n/metrics /api/v1/proxy/namespaces/n/pods/p/a
/apis/apps/v1/deployments /apis/apps/v1/deployments/d/scale /apis/apps/v1/namespaces/n /apis/apps/v1/namespaces/n/status
/apis/apps/v1/namespaces/n/deployments /apis/apps/v1/namespaces/n/deployments/d /apis/apps/v1/namespaces/n/deployments/d/scale
/apis/apps/v1/watch/namespaces/n/deployments`)
	queries = strings.Fields(`
watch watch= watch=0 watch=False watch=no watch=true&watch=false fieldSelector=metadata.name%3Dx fieldSelector=metadata.name%3D%3Dx,a!%3Db&watch=1
fieldSelector=metadata.name!%3Dx fieldSelector=metadata.name%3Dx%2Fy fieldSelector=metadata.name%3Dx,bad fieldSelector=metadata.name%3Dx,bad&watch=1
fieldSelector=metadata.name%3Dx&fieldSelector=metadata.name%3Dy fieldSelector=metadata.name%3Dx,metadata.name%3Dy fieldSelector=metadata.name%3D
fieldSelector=metadata.name%3Dx&limit=a fieldSelector=metadata.name%3Dx&limit= fieldSelector=metadata.name%3Dx&timeoutSeconds=a&watch=1
fieldSelector=metadata.name%3Dx&labelSelector=a%3Db fieldSelector=metadata.name%3Dx&labelSelector=%3D%3D%3D fieldSelector=metadata.name%3Dx&resourceVersion=a
fieldSelector=metadata.name%3D.. fieldSelector=metadata.name%3Dx+y fieldSelector=spec.nodeName%3Dn`)
)

func main() {
	factory := request.RequestInfoFactory{APIPrefixes: sets.NewString("api", "apis"), GrouplessAPIPrefixes: sets.NewString("api")}
	print := func(url string) {
		var order []string
		by := map[string][2][]string{}
		for _, method := range methods {
			r, err := http.NewRequest(method, "http://h"+url, nil)
			if err != nil {
				panic(err)
			}
			info, err := factory.NewRequestInfo(r)
			verb, text := info.Verb, "path"
			if err != nil {
				verb, text = "", "error"
			} else if info.IsResourceRequest {
				text = strings.Join([]string{info.APIGroup, info.APIVersion, info.Namespace, info.Resource, info.Subresource, info.Name, info.FieldSelector}, "|")
			}
			if _, known := by[text]; !known {
				order = append(order, text)
			}
			by[text] = [2][]string{append(by[text][0], method), append(by[text][1], verb)}
		}
		for _, text := range order {
			fmt.Printf("%s %s %s %s\n", url, strings.Join(by[text][0], ","), strings.Join(by[text][1], ","), text)
		}
	}
	for _, path := range paths {
		print(path)
	}
	for _, path := range []string{"/api/v1/pods", "/api/v1/namespaces/n/pods/p", "/api/v1/watch/pods"} {
		for _, query := range queries {
			print(path + "?" + query)
		}
	}
}
