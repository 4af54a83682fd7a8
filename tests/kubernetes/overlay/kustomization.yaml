namePrefix: staged-
configMapGenerator:
  - { name: settings, literals: [mode=fast] }
generatorOptions: { disableNameSuffixHash: true }
