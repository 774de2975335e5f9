name: Bug report
description: Report incorrect behavior. For a vulnerability, see SECURITY.md instead.
body:
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
    validations:
      required: true
  - type: textarea
    id: steps
    attributes:
      label: Steps to reproduce
      description: Include the client and its version.
    validations:
      required: true
  - type: textarea
    id: version
    attributes:
      label: Output of kvstore --version
      render: text
    validations:
      required: true
  - type: textarea
    id: bundle
    attributes:
      label: Support bundle
      description: >-
        Run `kvstore doctor --bundle support.tar.gz` against the cluster, and attach the file. It contains names and
        addresses, so review it first.
