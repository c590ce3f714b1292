name: Benchmark report
description: Share the result of `peer benchmark` on your GPU, whether it has passed or failed.
title: "Benchmark: "
labels: [benchmark]
body:
  - type: textarea
    id: report
    attributes:
      label: Report
      description: Run `peer benchmark --out report.md`, and paste that file here. It contains no personal data.
    validations:
      required: true
  - type: dropdown
    id: place
    attributes:
      label: Where did it run?
      options: [My own machine, Kaggle, Colab, A rented machine, Elsewhere]
  - type: textarea
    id: output
    attributes:
      label: Error output
      description: If a check has failed, paste its traceback. Unlike the report, it may contain your user name.
      render: text
