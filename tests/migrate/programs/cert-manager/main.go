// Runs cert-manager's webhook, its CA injector, or its controllers for self-signed certificates.
// The project's own commands are in modules that it does not publish.
package main

import (
	"context"
	"log"
	"os"

	"github.com/spf13/pflag"
	"golang.org/x/sync/errgroup"
	"k8s.io/klog/v2"
	ctrl "sigs.k8s.io/controller-runtime"

	"github.com/cert-manager/cert-manager/internal/webhook"
	"github.com/cert-manager/cert-manager/pkg/controller"
	"github.com/cert-manager/cert-manager/pkg/controller/cainjector"
	"github.com/cert-manager/cert-manager/pkg/webhook/options"

	_ "github.com/cert-manager/cert-manager/pkg/controller/certificaterequests/approver"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificaterequests/selfsigned"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificates/issuing"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificates/keymanager"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificates/readiness"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificates/requestmanager"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificates/trigger"
	_ "github.com/cert-manager/cert-manager/pkg/controller/issuers"
	_ "github.com/cert-manager/cert-manager/pkg/issuer/selfsigned"
)

func main() {
	ctrl.SetLogger(klog.Background())
	commands := map[string]func(context.Context) error{"webhook": runWebhook, "cainjector": runInjector, "controller": runControllers}
	if err := commands[os.Args[1]](ctrl.SetupSignalHandler()); err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func runWebhook(ctx context.Context) error {
	config := must(options.NewWebhookConfiguration())
	options.AddConfigFlags(pflag.CommandLine, config)
	pflag.Parse()
	return must(webhook.NewCertManagerWebhookServer(klog.Background(), *config)).Run(ctx)
}

func runInjector(ctx context.Context) error {
	config := ctrl.GetConfigOrDie()
	config.UserAgent = "cert-manager-cainjector"
	manager := must(ctrl.NewManager(config, ctrl.Options{}))
	kinds := map[string]bool{cainjector.MutatingWebhookConfigurationName: true, cainjector.ValidatingWebhookConfigurationName: true}
	if err := cainjector.RegisterAllInjectors(ctx, manager, cainjector.SetupOptions{EnabledReconcilersFor: kinds}); err != nil {
		return err
	}
	return manager.Start(ctx)
}

func runControllers(ctx context.Context) error {
	group, ctx := errgroup.WithContext(ctx)
	factory := must(controller.NewContextFactory(ctx, controller.ContextOptions{}))
	for _, construct := range controller.Known() {
		loop := must(construct(factory))
		group.Go(func() error { return loop.Run(2, ctx) })
	}
	shared := must(factory.Build())
	shared.SharedInformerFactory.Start(ctx.Done())
	shared.KubeSharedInformerFactory.Start(ctx.Done())
	return group.Wait()
}
