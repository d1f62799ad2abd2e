name: Feature request
description: Atoll cannot do something that you need
labels: [enhancement]
body:
  - type: textarea
    id: goal
    attributes:
      label: Goal
      description: Describe what you want to achieve, and the size of your data.
    validations:
      required: true
  - type: textarea
    id: alternatives
    attributes:
      label: Alternatives
      description: Describe your workaround, or how another system solves this.
