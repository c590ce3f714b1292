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
  - mkdocstrings:
      handlers:
        python:
          options:
            docstring_section_style: list
            members_order: source
            merge_init_into_class: true
            filters: ["!^_"]
            separate_signature: true
            show_root_heading: true
            show_source: false
            unwrap_annotated: true

nav:
  - Overview: index.md
  - tutorial.md
  - Volunteers: [installing.md, hardware.md, joining.md, clusters.md, troubleshooting.md]
  - Organizers: [organizing.md, exporting.md, models.md, data.md, fine-tuning.md, metrics.md, compose.md]
  - Researchers: [library-tutorial.md, library.md, algorithms.md, results.md, integrations.md, lab.md]
  - Reference: [cli.md, manifest.md, api.md, protocol.md, inputs.md, events.md]
  - Explanation: [concepts.md, security.md, scale.md, scenarios.md]
  - Project:
      - repository/CONTRIBUTING.md
      - repository/benchmarks/README.md
      - repository/CHANGELOG.md
      - repository/SECURITY.md
