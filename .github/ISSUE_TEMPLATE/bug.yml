name: Bug report
description: A run fails or gives a wrong result, or a diagnostic misleads.
labels: [bug]
body:
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
      description: Include the command line and the whole message. Remove keys and passwords.
    validations:
      required: true
  - type: textarea
    id: program
    attributes:
      label: The program
      description: The `.rlhf` file with the libraries that it imports, and the plan if you gave one.
      render: text
  - type: textarea
    id: doctor
    attributes:
      label: The output of `rlhf doctor`
      description: Run it on the machine that has the problem. If it does not start, give `rlhf --version`.
    validations:
      required: true
