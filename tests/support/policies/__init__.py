"""Generated security policies, checked against real Envoys, `mesh explain` and a model of Istio."""
