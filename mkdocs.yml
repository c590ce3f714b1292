site_name: peerloom
site_description: Decentralized training of PyTorch models over ordinary internet connections
site_dir: build/site
use_directory_urls: false  # pages can be opened from disk
exclude_docs: |
  /*.py
  __pycache__/
not_in_nav: /repository/
hooks: [docs/hooks.py]
extra_css: [site.css]

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false  # no external requests
  features: [navigation.sections, navigation.footer, content.code.copy]
  palette:
    - { media: "(prefers-color-scheme: light)", scheme: default }
    - { media: "(prefers-color-scheme: dark)", scheme: slate }

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc: { permalink: true }

plugins:
  - search

nav:
  - Overview: index.md
  - Use:
      - tutorial.md
      - joining.md
      - installing.md
      - clusters.md
      - organizing.md
      - operating.md
      - models.md
      - data.md
      - fine-tuning.md
      - library.md
  - Understand: [concepts.md, algorithms.md, protocol.md, security.md, results.md]
  - Reference: [cli.md, manifest.md, api.md, events.md, metrics.md, limits.md]
  - Project:
      - repository/CONTRIBUTING.md
      - repository/benchmarks/README.md
      - repository/CHANGELOG.md
      - repository/SECURITY.md
