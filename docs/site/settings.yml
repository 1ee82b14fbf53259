# Zensical's settings. stage.py adds the navigation, which it takes from docs/README.md.
site_name: Coracle
site_description: A whole Kubernetes cluster in one static binary
docs_dir: source
site_dir: html
# The page that the program calls docs/backup.md is backup.html.
use_directory_urls: false
theme:
  # The site loads nothing from other hosts, so it also works in a closed network.
  font: false
  features: [content.code.copy, navigation.footer, navigation.sections, navigation.tabs, search.highlight]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default}
    - {media: "(prefers-color-scheme: dark)", scheme: slate}
markdown_extensions:
  - tables
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      # The same anchors as on GitHub.
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}
