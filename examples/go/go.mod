module example/engine

go 1.19
