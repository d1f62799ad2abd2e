name: Bug report
description: Atoll does not do what its documentation says
labels: [bug]
body:
  - type: markdown
    attributes:
      value: Report a vulnerability privately, as SECURITY.md describes. Remove keys and passwords from all output.
  - type: textarea
    id: problem
    attributes:
      label: Problem
      description: Describe what you did, what you expected and what happened. Say first if data was lost.
    validations:
      required: true
  - type: textarea
    id: reproduction
    attributes:
      label: Steps to reproduce
      description: Commands that work on a cluster of `atoll dev` help most.
  - type: textarea
    id: cluster
    attributes:
      label: Versions and findings
      description: Paste the output of `atoll --version`, `atoll worker list` and `atoll doctor`.
      render: text
    validations:
      required: true
  - type: textarea
    id: logs
    attributes:
      label: Logs
      description: For a failed request, search the coordinator's log for the response's `X-Request-Id`.
      render: text
