module example/engine

go 1.19

require leasehold v0.0.0

replace leasehold => ../../sdk/go
