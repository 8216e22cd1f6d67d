paths:
  # dist generates this file.
  .github/workflows/release.yml:
    ignore:
      - 'SC\d+:(info|style):'
      # actionlint 1.7.12 does not know `$/` for the workflow's own repository.
      - 'reusable workflow call "\$/.+" at "uses" is not following the format'
