name: Bug
description: Something does not do what the manual says. For a vulnerability, see SECURITY.md.
body:
  - type: textarea
    id: what
    attributes:
      label: What you did, what you expected, and what happened
      description: Include the commands and their output. For a failed simulation, the command that replays it.
    validations:
      required: true
  - type: input
    id: version
    attributes:
      label: Output of `kvd --version`
    validations:
      required: true
  - type: textarea
    id: doctor
    attributes:
      label: Output of `kvctl doctor`
      render: text
